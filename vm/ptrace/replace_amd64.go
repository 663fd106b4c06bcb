package ptrace

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"os/signal"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

// stopTimeout is how long ReplaceFD waits for the main thread to stop.
const stopTimeout = 3 * time.Second

// tracerName is the name under which this program carries out one replacement.
const tracerName = "vmctl-ptrace"

var errCallerDied = errors.New("the process that asked for the replacement has died")

// replacement is the tracer's order.
type replacement struct {
	caller, pid, fd, with int
	timeout               time.Duration
}

// ReplaceFD atomically makes the descriptor fd of a process refer to the same open file as its descriptor with.
// It leaves a process alone whose main thread hangs. The tracer is a process of its own, so the caller may die at any time.
func ReplaceFD(pid, fd, with int) error {
	return replacement{os.Getpid(), pid, fd, with, stopTimeout}.runInTracer()
}

func (r replacement) runInTracer() error {
	order := fmt.Sprint(r.caller, r.pid, r.fd, r.with, int64(r.timeout))
	tracer := &exec.Cmd{Path: "/proc/self/exe", Args: []string{tracerName, order}} // an upgrade may have replaced the file
	tracer.SysProcAttr = &syscall.SysProcAttr{Setsid: true}

	output, err := tracer.CombinedOutput()
	if err != nil && len(output) > 0 {
		return errors.New(strings.TrimSpace(string(output)))
	}
	return err
}

// The tracer never leaves init, which stays on one thread, as ptrace requires. Its exit detaches it from a process that hangs.
func init() {
	if len(os.Args) != 2 || os.Args[0] != tracerName {
		return
	}
	signal.Ignore(unix.SIGTERM, unix.SIGHUP) // systemd sends them to what a dead agent has left

	var r replacement
	_, err := fmt.Sscan(os.Args[1], &r.caller, &r.pid, &r.fd, &r.with, &r.timeout)
	if err == nil {
		err = r.run()
	}
	if err != nil {
		fmt.Println(err)
		os.Exit(1)
	}
	os.Exit(0)
}

func (r replacement) run() error {
	t, err := attach(r.pid, time.After(r.timeout))
	if err != nil {
		return err
	}

	// The caller's successor may have had the descriptors closed and their numbers reused.
	if os.Getppid() != r.caller {
		return errors.Join(errCallerDied, t.Detach())
	}

	_, err = t.Syscall(unix.SYS_DUP3, uint64(r.with), uint64(r.fd), unix.O_CLOEXEC)
	return errors.Join(err, t.Detach())
}
