package guard

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"

	"golang.org/x/sys/unix"

	"vmctl/vm/sandbox"
)

// hostPaths are mounted into every jail besides the system's programs. Only root can modify them.
var hostPaths = []string{"/etc", "/sys/devices/system", "/sys/module"}

// configDir is hidden from jails because it may contain passwords.
const configDir = "/etc/vmctl"

// saveMountNamespace returns a function that moves the current thread back to its present mount
// namespace and root directory.
func saveMountNamespace() (restore func() error, err error) {
	mounts, err := os.Open("/proc/thread-self/ns/mnt")
	if err != nil {
		return nil, err
	}
	root, err := os.Open("/")
	if err != nil {
		return nil, errors.Join(err, mounts.Close())
	}
	return func() error { return errors.Join(enterMountNamespace(mounts, root), mounts.Close(), root.Close()) }, nil
}

func enterMountNamespace(mounts, root *os.File) error {
	return cmp.Or(unix.Setns(int(mounts.Fd()), unix.CLONE_NEWNS), root.Chdir(), unix.Chroot("."))
}

// buildRoot assembles the jail's root file system and pivots the current thread into it.
func (j *Jail) buildRoot() error {
	visible := slices.Concat(sandbox.SystemPaths, hostPaths, j.Visible)
	if resolvConf, err := filepath.EvalSymlinks("/etc/resolv.conf"); err == nil && j.Network && filepath.Dir(resolvConf) != "/etc" {
		visible = append(visible, resolvConf)
	}
	return sandbox.EnterNewRoot(visible, j.addOwnFiles)
}

func (j *Jail) addOwnFiles(root string) error {
	if err := unix.Mount("jail", root+configDir, "tmpfs", 0, "mode=755,size=4k"); err != nil && !errors.Is(err, os.ErrNotExist) {
		return fmt.Errorf("hide %s: %w", configDir, err)
	}
	for _, path := range slices.Concat([]string{j.Sockets}, j.Owned, j.Writable) {
		if err := sandbox.BindMount(path, root); err != nil {
			return err
		}
	}
	for _, path := range slices.Compact(slices.Sorted(slices.Values(j.Devices))) {
		var stat unix.Stat_t
		if unix.Stat(path, &stat) != nil {
			continue
		}
		if err := createDeviceNode(root+path, stat, j.User); err != nil {
			return fmt.Errorf("create device %s: %w", path, err)
		}
	}
	return nil
}

// createDeviceNode gives the jail's user a node of its own for a device, so that the host's node keeps its
// permissions.
func createDeviceNode(path string, device unix.Stat_t, user int) error {
	if err := cmp.Or(os.MkdirAll(filepath.Dir(path), 0o755), unix.Mknod(path, device.Mode&unix.S_IFMT|0o600, int(device.Rdev))); err != nil {
		return err
	}
	return chownToUser(path, user)
}
