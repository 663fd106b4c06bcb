package ptrace

import (
	"errors"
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

// The tracing thread ends when it gives up, which for the kernel is the same as the death of the agent.
func TestHangingProcessSurvivesItsTracer(t *testing.T) {
	needtest.Root(t)
	process := &exec.Cmd{Path: "/proc/self/exe", Args: []string{hangingProcessName}}
	in, err := process.StdinPipe()
	must(t, err)
	defer in.Close()
	out, err := process.StdoutPipe()
	must(t, err)
	must(t, process.Start())
	_, err = io.ReadFull(out, make([]byte, 1))
	must(t, err)

	err = replaceFD(process.Process.Pid, 2, 1, time.After(0))
	if !errors.Is(err, errNotStopped) {
		t.Errorf("got %v, want %v", err, errNotStopped)
	}

	status := fmt.Sprintf("/proc/%d/status", process.Process.Pid)
	for isTraced := true; isTraced; runtime.Gosched() {
		text, err := os.ReadFile(status)
		must(t, err)
		isTraced = !strings.Contains(string(text), "TracerPid:\t0\n")
	}
	must(t, in.Close())
	must(t, process.Wait())
}
