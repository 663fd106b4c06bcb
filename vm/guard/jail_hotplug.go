package guard

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"sync"

	"golang.org/x/sys/unix"

	"vmctl/store/mounts"
	"vmctl/vm/disk"
	"vmctl/vm/sandbox"
)

// QMPExecutor runs QMP commands.
type QMPExecutor interface {
	Execute(ctx context.Context, command string, args, reply any) error
}

// JailMounter mounts files into the jail of a running QEMU when a QMP command opens them, and
// unmounts them after QEMU has closed them.
type JailMounter struct {
	PID int
	// LookupExternalDisk reports whether path is a user-supplied disk that must keep its owner, and returns the
	// disk's data and backing files.
	LookupExternalDisk func(path string) (needs disk.ReferencedFiles, lent bool, err error)

	mu sync.Mutex // keeps unmountClosed from removing a file before QEMU opens it
}

// ExecuteQMP runs a QMP command and mounts or unmounts files as the command requires. For a QEMU
// without a jail it only runs the command.
func (m *JailMounter) ExecuteQMP(ctx context.Context, qemu QMPExecutor, command string, args, reply any) error {
	user := 0
	if slices.Contains([]string{"blockdev-add", "blockdev-change-medium", "blockdev-del", "eject"}, command) {
		user = JailUIDOfProcess(m.PID)
	}
	if user == 0 {
		return qemu.Execute(ctx, command, args, reply)
	}
	arguments, _ := args.(map[string]any)
	path, _ := arguments["filename"].(string)
	if path == "" && command == "blockdev-add" {
		return qemu.Execute(ctx, command, args, reply)
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if path != "" {
		if err := m.grantAndMount(path, user); err != nil {
			return fmt.Errorf("give QEMU access to %s: %w; set `jail: false` in the settings to run QEMU with the agent's permissions", path, err)
		}
	}
	err := qemu.Execute(ctx, command, args, reply)
	if err != nil || command != "blockdev-add" {
		m.unmountClosed()
	}
	return err
}

func (m *JailMounter) grantAndMount(path string, user int) (err error) {
	var device unix.Stat_t
	if disk.IsDevice(path) && unix.Stat(path, &device) == nil {
		return m.runInJail(func() error { return createDeviceNode(path, device, user) })
	}
	j := Jail{User: user}
	if needs, lent, err := m.LookupExternalDisk(path); err != nil {
		return err
	} else if lent {
		j.AddExternalDisk(path, needs)
	} else {
		j.Owned = []string{path}
	}
	err = j.grantFileAccess()
	for _, path := range slices.Concat(j.Owned, j.Writable, j.Visible) {
		if err == nil {
			err = m.mountInJail(path)
		}
	}
	return err
}

func (m *JailMounter) mountInJail(path string) error {
	file, err := unix.OpenTree(unix.AT_FDCWD, path, unix.OPEN_TREE_CLONE|unix.OPEN_TREE_CLOEXEC)
	if err != nil {
		return os.NewSyscallError("open_tree", err)
	}
	defer unix.Close(file)
	return m.runInJail(func() error {
		_ = unix.Unmount(path, unix.MNT_DETACH) // remove any earlier mount at this path
		return cmp.Or(sandbox.CreateMountPoint(path, false), unix.MoveMount(file, "", unix.AT_FDCWD, path, unix.MOVE_MOUNT_F_EMPTY_PATH))
	})
}

// unmountClosed unmounts the files that QEMU no longer has open. Otherwise deleting them would not
// free their space.
func (m *JailMounter) unmountClosed() {
	var open []os.FileInfo
	descriptors, _ := filepath.Glob(fmt.Sprintf("/proc/%d/fd/*", m.PID))
	for _, path := range descriptors {
		if info, err := os.Stat(path); err == nil {
			open = append(open, info)
		}
	}
	mounted, _ := mounts.ReadProcess(m.PID)
	_ = m.runInJail(func() error { // leftover mounts disappear when QEMU exits
		for _, mount := range mounted {
			path := mount.Mountpoint
			info, err := os.Stat(path)
			if err != nil || !info.Mode().IsRegular() || strings.HasPrefix(path, "/etc/") || strings.HasSuffix(path, "resolv.conf") {
				continue
			}
			if !slices.ContainsFunc(open, func(o os.FileInfo) bool { return os.SameFile(o, info) }) {
				_ = unix.Unmount(path, unix.MNT_DETACH)
			}
		}
		return removeClosedDevices(open, mounted)
	})
}

// removeClosedDevices deletes the jail's block device nodes that are not among the open files. The kernel
// reuses their numbers, perhaps for another guest's volume. It must run in the jail.
func removeClosedDevices(open []os.FileInfo, mounted mounts.Table) error {
	if !mounted.IsMountPoint("/") { // QEMU has exited
		return nil
	}
	return filepath.WalkDir("/", func(path string, entry fs.DirEntry, err error) error {
		if err != nil || entry.IsDir() && path != "/" && mounted.IsMountPoint(path) {
			return fs.SkipDir
		}
		if entry.Type() != fs.ModeDevice {
			return nil
		}
		if info, err := entry.Info(); err != nil || slices.ContainsFunc(open, func(o os.FileInfo) bool { return os.SameFile(o, info) }) {
			return err
		}
		return os.Remove(path)
	})
}

// runInJail runs f in the jail's mount namespace and root directory.
func (m *JailMounter) runInJail(f func() error) error {
	mounts, err := os.Open(fmt.Sprintf("/proc/%d/ns/mnt", m.PID))
	if err != nil {
		return err
	}
	defer mounts.Close()
	root, err := os.Open(fmt.Sprintf("/proc/%d/root", m.PID))
	if err != nil {
		return err
	}
	defer root.Close()
	done := make(chan error, 1)
	jailWorker() <- func() {
		err := unix.Unshare(unix.CLONE_FS)
		if err == nil {
			err = runInMountNamespace(mounts, root, f)
		}
		done <- err
	}
	return <-done
}

// jailWorker returns the work queue of the only thread that enters the mount namespaces of QEMU
// sandboxes. That thread must never exit. The Go runtime may earlier have used it to start a
// process, which the parent-death signal would then kill.
var jailWorker = sync.OnceValue(func() chan<- func() {
	work := make(chan func())
	go runJailWorker(work)
	return work
})

func runJailWorker(work <-chan func()) {
	runtime.LockOSThread()
	if unix.Gettid() != os.Getpid() {
		for do := range work {
			do()
		}
	}
	// This goroutine is on the main thread, which must not enter a sandbox, because /proc/self
	// would then show the sandbox's mounts. Start another worker, and keep the main thread locked
	// until that worker has locked a different thread.
	defer runtime.UnlockOSThread()
	other := make(chan struct{})
	go func() { runtime.LockOSThread(); close(other); runJailWorker(work) }()
	<-other
}

func runInMountNamespace(mounts, root *os.File, f func() error) (err error) {
	back, err := saveMountNamespace()
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, back()) }()
	if err := enterMountNamespace(mounts, root); err != nil {
		return err
	}
	unix.Umask(0o022)
	return f()
}

// ExposeFileToProcess returns a path without spaces from which process pid can read a small file.
// The path is valid while file stays open. A jailed process cannot reach file, so content is copied
// into its jail instead.
func ExposeFileToProcess(pid int, file *os.File, fileContent []byte) (name string, err error) {
	if JailUIDOfProcess(pid) == 0 {
		return fmt.Sprintf("/proc/%d/fd/%d", os.Getpid(), file.Fd()), nil
	}
	path := fmt.Sprintf("/proc/%d/root/passed", pid)
	return "/passed", cmp.Or(os.WriteFile(path, fileContent, 0o644), os.Chmod(path, 0o644))
}
