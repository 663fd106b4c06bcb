package guard

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"golang.org/x/sys/unix"
)

// systemPaths are mounted into every jail because programs need them. Only root can modify them.
var systemPaths = []string{
	"/usr", "/bin", "/sbin", "/lib", "/lib64", "/etc",
	"/sys/devices/system", "/sys/module",
	"/dev/null", "/dev/zero", "/dev/random", "/dev/urandom",
}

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

// JailPathsForProgram returns the directories that a jail needs for a program installed outside /usr.
func JailPathsForProgram(program string) (paths []string) {
	if strings.HasPrefix(program, "/usr/") {
		return nil
	}
	for _, dir := range []string{".", "../lib", "../lib64", "../libexec", "../share"} {
		paths = append(paths, filepath.Join(filepath.Dir(program), dir))
	}
	return paths
}

// buildRoot assembles the jail's root file system and pivots the current thread into it.
func (j *Jail) buildRoot() error {
	if err := unix.Mount("", "/", "", unix.MS_REC|unix.MS_SLAVE, ""); err != nil {
		return fmt.Errorf("stop mount propagation to the host: %w", err)
	}
	defer unix.Umask(unix.Umask(0o022))
	const root = "/proc" // used as the mount point of the new root: it exists on every host, and the jail needs nothing below it
	if err := unix.Mount("jail", root, "tmpfs", unix.MS_NOSUID, "mode=755,size=4m"); err != nil {
		return fmt.Errorf("mount the jail's root: %w", err)
	}
	visible := slices.Concat(systemPaths, j.Visible)
	if resolvConf, err := filepath.EvalSymlinks("/etc/resolv.conf"); err == nil && j.Network && filepath.Dir(resolvConf) != "/etc" {
		visible = append(visible, resolvConf)
	}
	for _, path := range visible {
		if err := bindMount(path, root); err != nil && !errors.Is(err, os.ErrNotExist) {
			return err
		}
	}
	if err := unix.Mount("jail", root+configDir, "tmpfs", 0, "mode=755,size=4k"); err != nil && !errors.Is(err, os.ErrNotExist) {
		return fmt.Errorf("hide %s: %w", configDir, err)
	}
	for _, path := range slices.Concat([]string{j.Sockets}, j.Owned, j.Writable) {
		if err := bindMount(path, root); err != nil {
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
	if err := os.Chdir(root); err != nil {
		return err
	}
	if unix.PivotRoot(".", ".") != nil { // fails on a host that runs from its initramfs
		return os.NewSyscallError("chroot", unix.Chroot("."))
	}
	return os.NewSyscallError("umount", unix.Unmount(".", unix.MNT_DETACH))
}

// bindMount mounts the host's path at the same path below root.
func bindMount(path, root string) error {
	info, err := os.Stat(path)
	if err == nil {
		err = createMountPoint(root+path, info.IsDir())
	}
	if err == nil {
		err = unix.Mount(path, root+path, "", unix.MS_BIND|unix.MS_REC, "")
	}
	if err != nil {
		return fmt.Errorf("bind-mount %s: %w", path, err)
	}
	return nil
}

// createMountPoint creates an empty file or directory at path unless one exists.
func createMountPoint(path string, dir bool) error {
	if _, err := os.Lstat(path); err == nil {
		return nil
	}
	if dir {
		return os.MkdirAll(path, 0o755)
	}
	parent, _ := filepath.Split(path) // unlike filepath.Dir, does not clean the path
	return cmp.Or(os.MkdirAll(parent, 0o755), os.WriteFile(path, nil, 0))
}

// createDeviceNode gives the jail's user a node of its own for a device, so that the host's node keeps its
// permissions.
func createDeviceNode(path string, device unix.Stat_t, user int) error {
	if err := cmp.Or(os.MkdirAll(filepath.Dir(path), 0o755), unix.Mknod(path, device.Mode&unix.S_IFMT|0o600, int(device.Rdev))); err != nil {
		return err
	}
	return chownToUser(path, user)
}
