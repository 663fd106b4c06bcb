package tether

import (
	"fmt"
	"os"
	"os/exec"
	"syscall"

	"golang.org/x/sys/unix"
)

// Tether ties a process group to this process.
type Tether struct {
	ends [2]int
}

// Start starts a command in a process group of its own, and tethers that group.
func Start(cmd *exec.Cmd) (*Tether, error) {
	if cmd.SysProcAttr == nil {
		cmd.SysProcAttr = &syscall.SysProcAttr{}
	}
	cmd.SysProcAttr.Setpgid = !cmd.SysProcAttr.Setsid // a new session has a new group

	err := cmd.Start()
	if err != nil {
		return nil, err
	}

	t, err := Attach(cmd.Process.Pid)
	if err != nil {
		_ = unix.Kill(-cmd.Process.Pid, unix.SIGKILL)
		_ = cmd.Wait() // it was killed
	}
	return t, err
}

// Attach tethers the process group that a child leads. The child must not have been reaped.
func Attach(leader int) (*Tether, error) {
	t := &Tether{}
	err := unix.Pipe2(t.ends[:], unix.O_CLOEXEC)
	if err != nil {
		return nil, fmt.Errorf("tether process %d: %w", leader, os.NewSyscallError("pipe2", err))
	}

	// A dying process closes its descriptors in no promised order, so both ends are armed.
	for _, end := range t.ends {
		err = arm(end, leader)
		if err != nil {
			t.Kill()
			return nil, fmt.Errorf("tether process %d: %w", leader, err)
		}
	}
	return t, nil
}

func arm(end, group int) error {
	for _, setting := range [][2]int{{unix.F_SETOWN, -group}, {unix.F_SETSIG, int(unix.SIGKILL)}, {unix.F_SETFL, unix.O_ASYNC}} {
		_, err := unix.FcntlInt(uintptr(end), setting[0], setting[1])
		if err != nil {
			return os.NewSyscallError("fcntl", err)
		}
	}
	return nil
}

// Kill kills what is left of the group, and releases the tether. Call it once.
func (t *Tether) Kill() {
	// Data signals the reader at once. A close would wait for any child that is between its fork and its exec.
	_, _ = unix.Write(t.ends[1], []byte{0})
	_ = unix.Close(t.ends[0])
	_ = unix.Close(t.ends[1])
}
