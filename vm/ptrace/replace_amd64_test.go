package ptrace

import (
	"fmt"
	"io"
	"os"
	"os/exec"
	"runtime"
	"strings"
	"testing"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"

	"vmctl/store/needtest"
)

const hangingProcessName = "hanging-main-thread"

// Under that name, the main thread hangs in the kernel until the standard input ends. The parent of a
// vfork waits as if for a dead drive: only SIGKILL wakes it.
func init() {
	if os.Args[0] != hangingProcessName {
		return
	}

	var b byte
	child, _, _ := unix.RawSyscall(unix.SYS_CLONE, unix.CLONE_VFORK|uintptr(unix.SIGCHLD), 0, 0)
	if child == 0 {
		_, _, _ = unix.RawSyscall(unix.SYS_WRITE, 1, uintptr(unsafe.Pointer(&b)), 1)
		_, _, _ = unix.RawSyscall(unix.SYS_READ, 0, uintptr(unsafe.Pointer(&b)), 1)
	}
	_, _, _ = unix.RawSyscall(unix.SYS_EXIT_GROUP, 0, 0, 0)
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// startHanging returns the ID of a hanging process. finish lets it exit, and fails if it has been killed.
func startHanging(t *testing.T) (pid int, finish func()) {
	needtest.Root(t)
	process := &exec.Cmd{Path: "/proc/self/exe", Args: []string{hangingProcessName}}
	in, err := process.StdinPipe()
	must(t, err)
	t.Cleanup(func() { _ = in.Close() })
	out, err := process.StdoutPipe()
	must(t, err)
	must(t, process.Start())
	_, err = io.ReadFull(out, make([]byte, 1))
	must(t, err)

	return process.Process.Pid, func() {
		must(t, in.Close())
		must(t, process.Wait())
	}
}

func TestHangingProcessSurvivesItsTracer(t *testing.T) {
	pid, finish := startHanging(t)

	err := replacement{caller: os.Getpid(), pid: pid, fd: 2, with: 1}.runInTracer()
	if fmt.Sprint(err) != errNotStopped.Error() {
		t.Errorf("got %v, want %v", err, errNotStopped)
	}
	finish()
}

// traceHanging returns the tracer of a hanging process, and the channel of its result.
func traceHanging(t *testing.T, caller, pid int) (tracer int, result chan error) {
	result = make(chan error, 1)
	go func() { result <- replacement{caller, pid, 2, 1, time.Hour}.runInTracer() }()

	for ; tracer == 0 && len(result) == 0; runtime.Gosched() {
		status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", pid))
		must(t, err)
		_, rest, _ := strings.Cut(string(status), "TracerPid:")
		_, err = fmt.Sscan(rest, &tracer)
		must(t, err)
	}
	if tracer == 0 {
		t.Fatal(<-result)
	}
	return tracer, result
}

// The death of a tracer can kill the traced process, so nothing that ends the agent may end the tracer.
func TestTracerIsApartFromItsCaller(t *testing.T) {
	pid, finish := startHanging(t)
	tracer, result := traceHanging(t, os.Getpid(), pid)

	session, err := unix.Getsid(tracer)
	must(t, err)
	if session != tracer {
		t.Fatal("the tracer shares its caller's session")
	}
	must(t, unix.Kill(tracer, unix.SIGTERM))

	finish()
	must(t, <-result)
}

func TestOrphanedTracerReplacesNothing(t *testing.T) {
	pid, finish := startHanging(t)
	_, result := traceHanging(t, os.Getppid(), pid)

	finish()
	err := <-result
	if fmt.Sprint(err) != errCallerDied.Error() {
		t.Errorf("got %v, want %v", err, errCallerDied)
	}
}
