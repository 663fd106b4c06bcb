package cluster

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os/exec"
	"runtime"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

const (
	maxFenceOutput  = 256 << 10 // bytes retained of a fence agent's stdout and of its stderr; the largest metadata output is 20 KiB
	killGracePeriod = 500 * time.Millisecond
)

// fenceEnv is the entire environment of a fence agent. Nothing is inherited, because variables
// change how agents behave: with Pacemaker's PCMK_service set, they disable their timeouts.
var fenceEnv = []string{"PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", "LC_ALL=C", "HOME=/root"}

// fenceResult is the outcome of one run of a fence agent.
type fenceResult struct {
	code           int
	stdout, stderr limitedBuffer
}

// limitedBuffer retains the first maxFenceOutput bytes written to it.
//
// It does not embed its bytes.Buffer, because the promoted ReadFrom method would bypass the limit.
type limitedBuffer struct {
	buf       bytes.Buffer
	truncated bool
}

func (o *limitedBuffer) Write(b []byte) (int, error) {
	keep := min(len(b), maxFenceOutput-o.buf.Len())
	o.truncated = o.truncated || keep < len(b)
	o.buf.Write(b[:keep])
	return len(b), nil
}

// runFenceAgent runs a fence agent with input on its standard input, until it exits or ctx is done.
// An error means that the agent produced no exit code.
func runFenceAgent(ctx context.Context, path string, input []byte) (*fenceResult, error) {
	cmd := exec.Command(path)
	var r fenceResult
	cmd.Dir, cmd.Env = "/", fenceEnv
	cmd.Stdin, cmd.Stdout, cmd.Stderr = bytes.NewReader(input), &r.stdout, &r.stderr
	cmd.WaitDelay = killGracePeriod // a child that left the process group may hold the pipes open
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true, Pdeathsig: syscall.SIGKILL}
	if err := context.Cause(ctx); err != nil {
		return &r, err
	}
	// Pin this goroutine to its thread, because Pdeathsig kills the fence agent as soon as the
	// thread that started it exits.
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	if err := cmd.Start(); err != nil {
		return &r, fmt.Errorf("start it: %w", err)
	}
	group := -cmd.Process.Pid
	exited, watched := make(chan struct{}), make(chan struct{})
	go func() {
		defer close(watched)
		select {
		case <-exited:
			return
		case <-ctx.Done():
		}
		_ = syscall.Kill(group, syscall.SIGTERM) // SIGTERM first, so that the fence agent can log out of its device
		select {
		case <-exited:
		case <-time.After(killGracePeriod):
			_ = syscall.Kill(group, syscall.SIGKILL)
		}
	}()
	waitError := waitExit(cmd.Process.Pid)
	close(exited)
	<-watched
	// Kill any processes that the fence agent left behind. That is safe before cmd.Wait: until the
	// agent is reaped, its process group ID cannot be reused.
	_ = syscall.Kill(group, syscall.SIGKILL)
	_ = cmd.Wait() // only the exit code matters
	if waitError != nil {
		return &r, waitError
	}
	if r.code = cmd.ProcessState.ExitCode(); r.code < 0 {
		if ctx.Err() != nil {
			return &r, fmt.Errorf("killed, because it did not end in time: %w", context.Cause(ctx))
		}
		return &r, fmt.Errorf("it ended abnormally: %v", cmd.ProcessState)
	}
	return &r, nil
}

// waitExit waits for a child process to exit, without reaping it.
func waitExit(pid int) error {
	for {
		err := unix.Waitid(unix.P_PID, pid, nil, unix.WEXITED|unix.WNOWAIT, nil)
		if !errors.Is(err, unix.EINTR) {
			return err
		}
	}
}
