package demo

import (
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"vmctl/store/needtest"
	"vmctl/vm"
)

func TestHostsOfRootCannotChangeTheNetwork(t *testing.T) {
	needtest.Root(t)
	needtest.Programs(t, "ip")

	runtime.LockOSThread() // the thread ends with the test, and so do its namespaces
	check(t, unix.Unshare(unix.CLONE_NEWNET))
	run(t, "ip", "link", "add", "installed", "type", "bridge")

	check(t, isolateRoot())
	for _, change := range []string{"link add demo type bridge", "tuntap add tap0 mode tap", "link delete installed"} {
		err := exec.Command("ip", strings.Fields(change)...).Run()
		if err == nil {
			t.Errorf("a host can run: ip %s", change)
		}
	}
	run(t, "ip", "link", "show", "installed")

	socket, err := unix.Socket(unix.AF_PACKET, unix.SOCK_RAW, 0)
	if err == nil {
		unix.Close(socket)
		t.Error("a host can send raw frames")
	}
}

func TestHostsFindTheirPrograms(t *testing.T) {
	needtest.Programs(t, "bash", "dirname", "cat")
	const wrapper = "#!/usr/bin/env bash\ncat \"$(dirname \"$0\")/../share/$1\"\n"

	for _, test := range []struct{ name, tmp, emulator string }{
		{"a colon in TMPDIR", "12:30", "#!/bin/sh\nprintf found\n"},
		{"a wrapper script", "tmp", wrapper},
	} {
		t.Run(test.name, func(t *testing.T) {
			prefix := filepath.Join(t.TempDir(), "anna's $QEMU")
			dirs := directories{Durable: filepath.Join(t.TempDir(), test.tmp), Volatile: t.TempDir()}
			for _, dir := range []string{prefix + "/bin", prefix + "/share", dirs.Durable} {
				check(t, os.MkdirAll(dir, 0o700))
			}
			check(t, os.WriteFile(prefix+"/bin/qemu-system-x86_64", []byte(test.emulator), 0o700))
			check(t, os.WriteFile(prefix+"/share/a file", []byte("found"), 0o600))
			t.Setenv("PATH", prefix+"/bin:"+os.Getenv("PATH"))
			check(t, dirs.providePrograms(vm.Host{QEMUImg: "qemu-img"}))

			host := exec.Command("/bin/sh", "-c", "! command -v ls && command -v cat >/dev/null && command -v mkdir >/dev/null && qemu-system-x86_64 'a file'")
			host.Env = dirs.environment()
			output, err := host.CombinedOutput()
			if err != nil || string(output) != "found" {
				t.Fatalf("got %q: %v", output, err)
			}

			// An agent looks for the firmware in this way.
			emulator, err := filepath.EvalSymlinks(filepath.Join(dirs.programDir(), "qemu-system-x86_64"))
			check(t, err)
			_, err = os.Stat(filepath.Join(filepath.Dir(emulator), "../share/a file"))
			check(t, err)
		})
	}
}
