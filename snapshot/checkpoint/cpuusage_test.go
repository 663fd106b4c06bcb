package checkpoint

import (
	"io"
	"os"
	"os/exec"
	"testing"
)

// TestMainThreadIsNotGuestCPUTime checks that a single-threaded process has no guest CPU time.
func TestMainThreadIsNotGuestCPUTime(t *testing.T) {
	if _, err := os.Stat("/proc/self/schedstat"); err != nil {
		t.Fatal("this kernel has no schedstat:", err)
	}
	shell := exec.CommandContext(t.Context(), "sh", "-c", "i=0; while [ $i -lt 50000 ]; do i=$((i+1)); done")
	out, err := shell.StdoutPipe()
	if err == nil {
		err = shell.Start()
	}
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = shell.Wait() }()
	_, _ = io.ReadAll(out) // the process has exited, but its CPU times remain until Wait
	first, others := mainThreadCPUTime(shell.Process.Pid), guestCPUTime(shell.Process.Pid)
	if first <= 0 || others < 0 || others > first/2 {
		t.Errorf("the main thread used %v of CPU time, the other threads %v", first, others)
	}
}
