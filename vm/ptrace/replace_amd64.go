package ptrace

import (
	"errors"
	"runtime"

	"golang.org/x/sys/unix"
)

// ReplaceFD atomically makes the descriptor fd of a process refer to the same open file as its descriptor replacement.
func ReplaceFD(pid, fd, replacement int) error {
	result := make(chan error)
	go func() {
		runtime.LockOSThread()
		t, err := Attach(pid)
		if err == nil {
			_, err = t.Syscall(unix.SYS_DUP3, uint64(replacement), uint64(fd), unix.O_CLOEXEC)
			err = errors.Join(err, t.Detach())
		}

		// A process that has died meanwhile stays hidden from its parent until the tracing thread ends, as a locked one does here.
		if err == nil || errors.Is(err, unix.EPERM) {
			runtime.UnlockOSThread()
		}
		result <- err
	}()
	return <-result
}
