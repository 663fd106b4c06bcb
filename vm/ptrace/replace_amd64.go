package ptrace

import (
	"errors"
	"runtime"
	"time"

	"golang.org/x/sys/unix"
)

// stopTimeout is how long ReplaceFD waits for the main thread to stop.
const stopTimeout = 3 * time.Second

// ReplaceFD atomically makes the descriptor fd of a process refer to the same open file as its descriptor replacement.
// It leaves a process alone whose main thread hangs.
func ReplaceFD(pid, fd, replacement int) error {
	return replaceFD(pid, fd, replacement, time.After(stopTimeout))
}

func replaceFD(pid, fd, replacement int, timeout <-chan time.Time) error {
	return onTracingThread(func() error {
		t, err := attach(pid, timeout)
		if err != nil {
			return err
		}

		_, err = t.Syscall(unix.SYS_DUP3, uint64(replacement), uint64(fd), unix.O_CLOEXEC)
		return errors.Join(err, t.Detach())
	})
}

// onTracingThread runs trace on a thread that ends if trace may have left it attached. Until that thread
// ends, a process that has hung would stop for good, and one that has died would stay hidden from its parent.
func onTracingThread(trace func() error) error {
	result := make(chan error)
	go func() {
		runtime.LockOSThread()
		if unix.Gettid() == unix.Getpid() { // Go never ends the main thread, so keep it occupied
			defer runtime.UnlockOSThread()
			result <- onTracingThread(trace)
			return
		}

		err := trace()
		if err == nil || errors.Is(err, unix.EPERM) {
			runtime.UnlockOSThread()
		}
		result <- err
	}()
	return <-result
}
