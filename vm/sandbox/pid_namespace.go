package sandbox

import (
	"io"
	"os"
	"os/exec"
	"syscall"

	"golang.org/x/sys/unix"
)

// pidNamespace has a first process that exits when this process dies, and the kernel then kills the others. A tool could get rid
// of a parent-death signal of its own, by executing a program from a second thread.
type pidNamespace struct {
	first    *exec.Cmd
	lifeline io.Closer
}

// enter puts the current thread's later children into the namespace. That cannot be undone.
func (n *pidNamespace) enter() error {
	// Go forks once to probe for pidfds. That child must not become the first process.
	if self, err := os.FindProcess(os.Getpid()); err == nil {
		_ = self.Release()
	}
	if err := unix.Unshare(unix.CLONE_NEWPID); err != nil {
		return os.NewSyscallError("unshare", err)
	}
	first := exec.Command("/bin/sh", "-c", "read _")
	first.Env, first.Dir, first.SysProcAttr = []string{}, "/", &syscall.SysProcAttr{Setsid: true}
	lifeline, err := first.StdinPipe()
	if err == nil {
		err = first.Start()
	}
	if err == nil {
		n.first, n.lifeline = first, lifeline
	}
	return err
}

// end kills what is left in the namespace, and waits for that.
func (n *pidNamespace) end() {
	if n.first != nil {
		_ = n.lifeline.Close()
		_ = n.first.Wait() // read has failed
	}
}
