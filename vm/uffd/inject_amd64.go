package uffd

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strconv"
	"syscall"
	"unsafe"

	"golang.org/x/sys/unix"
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
	t, err := attach(pid)
	if err != nil {
		return -1, err
	}
	fd = -1
	remoteFD, err := t.syscall(call[0], call[1], call[2], call[3])
	if err == nil {
		fd, err = unix.PidfdGetfd(pidfd, int(remoteFD), 0)
		_, closeErr := t.syscall(unix.SYS_CLOSE, remoteFD, 0, 0)
		err = errors.Join(os.NewSyscallError("pidfd_getfd", err), closeErr)
	}
	if err = errors.Join(err, t.detach()); err == nil {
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

// tracee is the stopped main thread of a process.
type tracee struct {
	pid          int
	instruction  uint64 // address of a syscall instruction
	registers    unix.PtraceRegs
	savedSigmask uint64 // saved signal mask
	resumed      bool   // the thread has left its initial stop
}

const (
	stopInterrupt = int32(unix.PTRACE_EVENT_STOP << 8)
	stopSyscall   = int32(unix.SIGTRAP | 0x80)
)

func attach(pid int) (*tracee, error) {
	t := &tracee{pid: pid}
	var err error
	if t.instruction, err = syscallInstruction(pid); err != nil {
		return nil, err
	}
	if err := t.ptrace(unix.PTRACE_SEIZE, unix.PTRACE_O_EXITKILL|unix.PTRACE_O_TRACESYSGOOD); err != nil {
		return nil, err
	}
	if err = t.ptrace(unix.PTRACE_INTERRUPT, 0); err == nil {
		err = t.awaitInterrupt()
	}
	if err == nil {
		err = errors.Join(unix.PtraceGetRegs(pid, &t.registers), t.signalMask(unix.PTRACE_GETSIGMASK, &t.savedSigmask))
	}
	if err == nil { // no signal handler may run with the injected registers
		all := ^uint64(0)
		err = t.signalMask(unix.PTRACE_SETSIGMASK, &all)
	}
	if err != nil {
		return nil, errors.Join(err, t.ptrace(unix.PTRACE_DETACH, 0))
	}
	return t, nil
}

// syscallInstruction returns the address of a syscall instruction in the process's vDSO.
func syscallInstruction(pid int) (uint64, error) {
	areas, err := readVMAs(pid)
	if err != nil {
		return 0, err
	}
	i := slices.IndexFunc(areas, func(a vma) bool { return a.path == "[vdso]" })
	if i < 0 {
		return 0, errors.New("the process has no vDSO")
	}
	code := make([]byte, areas[i].end-areas[i].start)
	remote := []unix.RemoteIovec{{Base: uintptr(areas[i].start), Len: len(code)}}
	n, err := unix.ProcessVMReadv(pid, []unix.Iovec{{Base: &code[0], Len: uint64(len(code))}}, remote, 0)
	if err != nil {
		return 0, os.NewSyscallError("process_vm_readv", err)
	}
	at := bytes.Index(code[:n], []byte{0x0f, 0x05})
	if at < 0 {
		return 0, errors.New("the vDSO has no syscall instruction")
	}
	return areas[i].start + uint64(at), nil
}

// syscall makes the thread execute one system call and leaves it stopped at the syscall exit.
func (t *tracee) syscall(number, a, b, c uint64) (uint64, error) {
	r := t.registers
	// Setting Orig_rax to -1 keeps the kernel from restarting the interrupted system call.
	r.Rip, r.Orig_rax, r.Rax, r.Rdi, r.Rsi, r.Rdx = t.instruction, ^uint64(0), number, a, b, c
	t.resumed = true
	if err := unix.PtraceSetRegs(t.pid, &r); err != nil {
		return 0, err
	}
	for stops, signal := 0, uintptr(0); stops < 2; { // entry and exit
		if err := t.ptrace(unix.PTRACE_SYSCALL, signal); err != nil {
			return 0, err
		}
		status, err := t.wait()
		if err != nil {
			return 0, err
		}
		if signal = pendingSignal(status); status == stopSyscall {
			stops++
		}
	}
	if err := unix.PtraceGetRegs(t.pid, &r); err != nil {
		return 0, err
	}
	if result := int64(r.Rax); result < 0 {
		return 0, fmt.Errorf("system call %d: %w", number, syscall.Errno(-result))
	}
	return r.Rax, nil
}

// pendingSignal returns the signal that a ptrace stop intercepted, or 0. The caller must always
// forward the signal, because it may be the guard's SIGSTOP, which has to freeze the other threads.
// The kernel stops the traced thread again on detach.
func pendingSignal(status int32) uintptr {
	if status == stopSyscall || status&stopInterrupt == stopInterrupt {
		return 0
	}
	return uintptr(status)
}

// detach restores the thread and detaches. It first returns the thread to an interrupt stop,
// because only from there does the kernel restart the interrupted system call.
func (t *tracee) detach() (err error) {
	if t.resumed {
		if err = errors.Join(t.ptrace(unix.PTRACE_INTERRUPT, 0), t.ptrace(unix.PTRACE_CONT, 0)); err == nil {
			err = t.awaitInterrupt()
		}
	}
	if err == nil {
		err = errors.Join(unix.PtraceSetRegs(t.pid, &t.registers), t.signalMask(unix.PTRACE_SETSIGMASK, &t.savedSigmask))
	}
	if err != nil && !errors.Is(err, os.ErrProcessDone) {
		_ = unix.Kill(t.pid, unix.SIGKILL)
		return err
	}
	return errors.Join(err, t.ptrace(unix.PTRACE_DETACH, 0))
}

// awaitInterrupt waits for the stop requested by PTRACE_INTERRUPT. Any other stop consumes the
// request, so it is then sent again.
func (t *tracee) awaitInterrupt() error {
	for {
		status, err := t.wait()
		if err != nil || status&stopInterrupt == stopInterrupt {
			return err
		}
		if err := errors.Join(t.ptrace(unix.PTRACE_INTERRUPT, 0), t.ptrace(unix.PTRACE_CONT, pendingSignal(status))); err != nil {
			return err
		}
	}
}

// wait returns the status of the next ptrace stop. An exit is left for the parent to reap.
func (t *tracee) wait() (int32, error) {
	const cldTrapped, statusOffset = 4, 24
	for {
		var info unix.Siginfo
		err := unix.Waitid(unix.P_PID, t.pid, &info, unix.WEXITED|unix.WNOWAIT|unix.WALL, nil)
		switch {
		case err == unix.EINTR:
			continue
		case err == unix.ECHILD, err == nil && info.Code != cldTrapped:
			return 0, os.ErrProcessDone
		case err != nil:
			return 0, os.NewSyscallError("waitid", err)
		}
		return *(*int32)(unsafe.Add(unsafe.Pointer(&info), statusOffset)), nil
	}
}

func (t *tracee) ptrace(request int, data uintptr) error {
	if _, _, errno := unix.Syscall6(unix.SYS_PTRACE, uintptr(request), uintptr(t.pid), 0, data, 0, 0); errno != 0 {
		return os.NewSyscallError("ptrace", errno)
	}
	return nil
}

func (t *tracee) signalMask(request int, mask *uint64) error {
	if _, _, errno := unix.Syscall6(unix.SYS_PTRACE, uintptr(request), uintptr(t.pid), unsafe.Sizeof(*mask), uintptr(unsafe.Pointer(mask)), 0, 0); errno != 0 {
		return os.NewSyscallError("ptrace", errno)
	}
	return nil
}
