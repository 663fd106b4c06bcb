package guard

import (
	"errors"
	"fmt"
	"os"
	"syscall"

	"golang.org/x/sys/unix"
)

// process wraps the pidfd of any process, not necessarily a child. Unlike a pid, a pidfd always
// refers to the same process.
type process struct {
	file *os.File
	raw  syscall.RawConn
}

func openProcess(pid int) (*process, error) {
	fd, err := unix.PidfdOpen(pid, unix.PIDFD_NONBLOCK)
	if err != nil {
		return nil, fmt.Errorf("open process %d: %w", pid, err)
	}
	file := os.NewFile(uintptr(fd), "pidfd")
	raw, err := file.SyscallConn()
	if err != nil {
		_ = file.Close()
		return nil, fmt.Errorf("open process %d: %w", pid, err)
	}
	return &process{file, raw}, nil
}

// wait returns nil once all threads of the process have exited, or an error if close is called
// first. It does not occupy an OS thread while it waits.
func (p *process) wait() error {
	return p.raw.Read(func(fd uintptr) bool {
		fds := []unix.PollFd{{Fd: int32(fd), Events: unix.POLLIN}}
		n, err := unix.Poll(fds, 0)
		return err == nil && n > 0
	})
}

// kill sends SIGKILL. It succeeds if the process has already exited.
func (p *process) kill() error {
	var signalErr error
	err := p.raw.Control(func(fd uintptr) {
		signalErr = unix.PidfdSendSignal(int(fd), unix.SIGKILL, nil, 0)
	})
	if errors.Is(signalErr, unix.ESRCH) {
		signalErr = nil
	}
	return errors.Join(err, signalErr)
}

func (p *process) close() { _ = p.file.Close() }
