package demo

import (
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strings"

	"golang.org/x/sys/unix"

	"vmctl/vm"
)

// missingQEMUImg lets an agent start, which insists on qemu-img although a guest without disks never needs it.
const missingQEMUImg = `#!/bin/sh
echo "it is not installed: install package qemu-utils or qemu-img, and start the demo again" >&2
exit 1
`

var hostPrograms = []string{
	"qemu-system-x86_64", "qemu-img", "qemu-io", "qemu-nbd", "qemu-storage-daemon", "xz",
	"swtpm", "mkdir", "rm", "setpriv", "sleep", // for a TPM
	"cat", // for the check of ptrace
}

// programDir is the hosts' PATH. It is not in TMPDIR, whose name may have a colon. It holds only links, because
// /dev/shm is often mounted noexec.
func (d directories) programDir() string { return filepath.Join(d.Volatile, "bin") }

// providePrograms fills the hosts' PATH. Without systemctl, modprobe or a package manager, not even a
// `vmctl upgrade` of the demo's cluster can change this machine.
func (d directories) providePrograms(machine vm.Host) error {
	err := os.Mkdir(d.programDir(), 0o700)
	if err != nil {
		return err
	}

	for _, name := range hostPrograms {
		path, err := exec.LookPath(name)
		if err != nil {
			continue
		}
		if isScript(path) {
			path, err = d.withUsersPath(path)
			if err != nil {
				return err
			}
		}
		err = os.Symlink(path, filepath.Join(d.programDir(), name))
		if err != nil {
			return err
		}
	}
	if machine.QEMUImg != "" {
		return nil
	}

	placeholder, err := d.writeScript("qemu-img", missingQEMUImg)
	if err != nil {
		return err
	}
	if !isExecutable(placeholder) {
		return notInstalled("qemu-img", imageToolPackages)
	}
	return os.Symlink(placeholder, filepath.Join(d.programDir(), "qemu-img"))
}

// withUsersPath returns a program that runs a wrapper script with the user's PATH, where it finds its interpreter and tools.
func (d directories) withUsersPath(wrapper string) (string, error) {
	script := fmt.Sprintf("#!/bin/sh\nexport PATH=%s\nexec %s \"$@\"\n", shellQuote(os.Getenv("PATH")), shellQuote(wrapper))
	launcher, err := d.writeScript(filepath.Base(wrapper), script)
	if err != nil {
		return "", err
	}
	if !isExecutable(launcher) { // the wrapper may work without a PATH
		return wrapper, nil
	}

	// An agent looks for firmware beside the program.
	resolved, err := filepath.EvalSymlinks(wrapper)
	if err != nil {
		return "", err
	}
	err = os.Symlink(filepath.Join(filepath.Dir(resolved), "../share"), filepath.Join(filepath.Dir(launcher), "../share"))
	return launcher, err
}

// writeScript installs a script under a prefix of its own, and returns its path.
func (d directories) writeScript(name, script string) (string, error) {
	path := filepath.Join(d.Durable, "programs", name, "bin", name)
	err := os.MkdirAll(filepath.Dir(path), 0o700)
	if err != nil {
		return "", err
	}
	return path, os.WriteFile(path, []byte(script), 0o700)
}

// isExecutable is false on a file system that is mounted noexec.
func isExecutable(path string) bool { return unix.Access(path, unix.X_OK) == nil }

func isScript(path string) bool {
	file, err := os.Open(path)
	if err != nil {
		return false
	}
	defer file.Close()

	magic := make([]byte, 2)
	_, err = io.ReadFull(file, magic)
	return err == nil && string(magic) == "#!"
}

func shellQuote(text string) string { return "'" + strings.ReplaceAll(text, "'", `'\''`) + "'" }
