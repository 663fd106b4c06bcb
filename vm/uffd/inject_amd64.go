package uffd

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"runtime"
	"strconv"

	"golang.org/x/sys/unix"

	"vmctl/vm/ptrace"
)

// InjectIntoProcess uses ptrace to create a userfaultfd inside process pid, moves the descriptor
// into the calling process and returns it. For Sync mode, the target must have /dev/userfaultfd
// open. The target's main thread stops for about a millisecond, and its code is not modified. If
// the caller dies during the injection, the target is killed, because its registers would be
// corrupt. The function never reaps the target.
func InjectIntoProcess(pid, pidfd int, mode WriteFaultMode) (fd int, err error) {
	defer func() {
		if err != nil {
			err = fmt.Errorf("create a userfaultfd in process %d: %w", pid, err)
		}
	}()
	call := []uint64{unix.SYS_USERFAULTFD, unix.O_CLOEXEC | userModeOnly, 0, 0}
	if mode == Sync {
		device, err := findDeviceFD(pid)
		if err != nil {
			return -1, err
		}
		call = []uint64{unix.SYS_IOCTL, device, ioctlNew, unix.O_CLOEXEC}
	}
	runtime.LockOSThread() // ptrace requests must come from the attaching thread
	defer runtime.UnlockOSThread()
	t, err := ptrace.Attach(pid)
	if err != nil {
		return -1, err
	}
	fd = -1
	remoteFD, err := t.Syscall(call[0], call[1], call[2], call[3])
	if err == nil {
		fd, err = unix.PidfdGetfd(pidfd, int(remoteFD), 0)
		_, closeErr := t.Syscall(unix.SYS_CLOSE, remoteFD, 0, 0)
		err = errors.Join(os.NewSyscallError("pidfd_getfd", err), closeErr)
	}
	if err = errors.Join(err, t.Detach()); err == nil {
		err = enable(fd, mode)
	}
	if err != nil && fd >= 0 {
		_ = unix.Close(fd)
		fd = -1
	}
	return fd, err
}

// findDeviceFD returns the descriptor number under which a process has /dev/userfaultfd open.
func findDeviceFD(pid int) (uint64, error) {
	var device, open unix.Stat_t
	if err := unix.Stat(Device, &device); err != nil {
		return 0, &os.PathError{Op: "stat", Path: Device, Err: err}
	}
	paths, _ := filepath.Glob(fmt.Sprintf("/proc/%d/fd/*", pid))
	for _, path := range paths {
		if unix.Stat(path, &open) == nil && open.Mode&unix.S_IFMT == unix.S_IFCHR && open.Rdev == device.Rdev {
			return strconv.ParseUint(filepath.Base(path), 10, 32)
		}
	}
	return 0, fmt.Errorf("the process has not opened %s", Device)
}
