package ptrace

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"strings"
	"syscall"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"
)

// Tracee is the stopped main thread of a process.
type Tracee struct {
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

// stopPollInterval is how often attach looks whether the thread has stopped.
const stopPollInterval = 100 * time.Microsecond

var errNotStopped = errors.New("the main thread of the process hangs in the kernel")

// Attach stops the main thread of a process. The caller must stay locked to its own thread until Detach.
func Attach(pid int) (*Tracee, error) { return attach(pid, nil) }

// attach returns errNotStopped if timeout comes first. The caller's thread must then end, because nothing
// else detaches from a thread that has not stopped.
func attach(pid int, timeout <-chan time.Time) (*Tracee, error) {
	t := &Tracee{pid: pid}
	var err error
	if t.instruction, err = syscallInstruction(pid); err != nil {
		return nil, err
	}
	if err := t.ptrace(unix.PTRACE_SEIZE, unix.PTRACE_O_TRACESYSGOOD); err != nil {
		return nil, err
	}

	err = t.ptrace(unix.PTRACE_INTERRUPT, 0)
	if err == nil {
		err = t.awaitInterrupt(timeout)
	}
	if errors.Is(err, errNotStopped) {
		return nil, err
	}

	if err == nil {
		err = errors.Join(unix.PtraceGetRegs(pid, &t.registers), t.signalMask(unix.PTRACE_GETSIGMASK, &t.savedSigmask))
	}
	if err == nil { // until here the thread is unchanged, and can outlive its tracer
		err = unix.PtraceSetOptions(pid, unix.PTRACE_O_EXITKILL|unix.PTRACE_O_TRACESYSGOOD)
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
	start, end, err := findVDSO(pid)
	if err != nil {
		return 0, err
	}
	code := make([]byte, end-start)
	remote := []unix.RemoteIovec{{Base: uintptr(start), Len: len(code)}}
	n, err := unix.ProcessVMReadv(pid, []unix.Iovec{{Base: &code[0], Len: uint64(len(code))}}, remote, 0)
	if err != nil {
		return 0, os.NewSyscallError("process_vm_readv", err)
	}
	at := bytes.Index(code[:n], []byte{0x0f, 0x05})
	if at < 0 {
		return 0, errors.New("the vDSO has no syscall instruction")
	}
	return start + uint64(at), nil
}

func findVDSO(pid int) (start, end uint64, err error) {
	maps, err := os.ReadFile(fmt.Sprintf("/proc/%d/maps", pid))
	if err != nil {
		return 0, 0, err
	}
	if len(maps) == 0 {
		return 0, 0, os.ErrProcessDone
	}

	for line := range strings.Lines(string(maps)) {
		fields := strings.Fields(line)
		if len(fields) == 6 && fields[5] == "[vdso]" {
			_, err = fmt.Sscanf(fields[0], "%x-%x", &start, &end)
			return start, end, err
		}
	}
	return 0, 0, errors.New("the process has no vDSO")
}

// Syscall makes the thread execute one system call and leaves it stopped at the syscall exit.
func (t *Tracee) Syscall(number, a, b, c uint64) (uint64, error) {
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
		status, err := t.wait(nil)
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

// Detach restores the thread and detaches. It first returns the thread to an interrupt stop,
// because only from there does the kernel restart the interrupted system call.
func (t *Tracee) Detach() (err error) {
	if t.resumed {
		if err = errors.Join(t.ptrace(unix.PTRACE_INTERRUPT, 0), t.ptrace(unix.PTRACE_CONT, 0)); err == nil {
			err = t.awaitInterrupt(nil)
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
func (t *Tracee) awaitInterrupt(timeout <-chan time.Time) error {
	for {
		status, err := t.wait(timeout)
		if err != nil || status&stopInterrupt == stopInterrupt {
			return err
		}
		if err := errors.Join(t.ptrace(unix.PTRACE_INTERRUPT, 0), t.ptrace(unix.PTRACE_CONT, pendingSignal(status))); err != nil {
			return err
		}
	}
}

// wait returns the status of the next ptrace stop. An exit is left for the parent to reap. timeout may be nil.
func (t *Tracee) wait(timeout <-chan time.Time) (int32, error) {
	const cldTrapped, statusOffset = 4, 24
	options := unix.WEXITED | unix.WNOWAIT | unix.WALL
	if timeout != nil {
		options |= unix.WNOHANG
	}

	for {
		var info unix.Siginfo
		err := unix.Waitid(unix.P_PID, t.pid, &info, options, nil)
		switch {
		case err == unix.EINTR:
			continue
		case err == nil && info.Signo == 0:
			select {
			case <-timeout:
				return 0, errNotStopped
			case <-time.After(stopPollInterval):
				continue
			}
		case err == unix.ECHILD, err == nil && info.Code != cldTrapped:
			return 0, os.ErrProcessDone
		case err != nil:
			return 0, os.NewSyscallError("waitid", err)
		}
		return *(*int32)(unsafe.Add(unsafe.Pointer(&info), statusOffset)), nil
	}
}

func (t *Tracee) ptrace(request int, data uintptr) error {
	if _, _, errno := unix.Syscall6(unix.SYS_PTRACE, uintptr(request), uintptr(t.pid), 0, data, 0, 0); errno != 0 {
		return os.NewSyscallError("ptrace", errno)
	}
	return nil
}

func (t *Tracee) signalMask(request int, mask *uint64) error {
	if _, _, errno := unix.Syscall6(unix.SYS_PTRACE, uintptr(request), uintptr(t.pid), unsafe.Sizeof(*mask), uintptr(unsafe.Pointer(mask)), 0, 0); errno != 0 {
		return os.NewSyscallError("ptrace", errno)
	}
	return nil
}
