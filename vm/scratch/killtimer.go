package scratch

import (
	"os"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"
)

// killTimer is a POSIX timer that sends SIGKILL to this process. The kernel delivers that signal even while
// the process is stopped, or frozen together with the agent.
type killTimer int32

// dieWhenFrozen makes the kernel kill this process as soon as it has not run for writeTimeout.
func dieWhenFrozen() error {
	timer, err := newKillTimer()
	if err != nil {
		return err
	}
	if err := timer.reset(writeTimeout); err != nil {
		return err
	}

	go func() {
		for range time.Tick(writeTimeout / 10) {
			_ = timer.reset(writeTimeout) // a failure ends the process
		}
	}()
	return nil
}

func newKillTimer() (killTimer, error) {
	event := struct { // struct sigevent; a notify of 0 is SIGEV_SIGNAL
		value          uintptr
		signal, notify int32
		_              [52]byte
	}{signal: int32(unix.SIGKILL)}

	var timer killTimer
	_, _, errno := unix.Syscall(unix.SYS_TIMER_CREATE, unix.CLOCK_MONOTONIC, uintptr(unsafe.Pointer(&event)), uintptr(unsafe.Pointer(&timer)))
	if errno != 0 {
		return 0, os.NewSyscallError("timer_create", errno)
	}
	return timer, nil
}

func (t killTimer) reset(after time.Duration) error {
	setting := unix.ItimerSpec{Value: unix.NsecToTimespec(int64(after))}
	_, _, errno := unix.Syscall6(unix.SYS_TIMER_SETTIME, uintptr(t), 0, uintptr(unsafe.Pointer(&setting)), 0, 0, 0)
	if errno != 0 {
		return os.NewSyscallError("timer_settime", errno)
	}
	return nil
}
