package lab

import (
	"os"
	"strings"
	"syscall"
	"testing"
	"time"
)

// TestExitTimeIsNotExecution checks that the CPU time of a QEMU killed after SIGSTOP is attributed
// to its exit. A QEMU that was running or had received SIGCONT when it was killed counts as
// executing the guest.
func TestExitTimeIsNotExecution(t *testing.T) {
	for name, test := range map[string]struct {
		before []syscall.Signal
		want   bool
	}{
		"stood still": {[]syscall.Signal{syscall.SIGSTOP}, true},
		"ran":         {nil, false},
		"ran again":   {[]syscall.Signal{syscall.SIGSTOP, syscall.SIGCONT}, false},
	} {
		t.Run(name, func(t *testing.T) {
			w := startSpinningQEMU(t, t.TempDir(), "a", "-S")
			w.execute(t, "cont", nil, "running")
			pid := w.qemuPID(t.Context())
			for _, s := range test.before {
				signalAndWait(t, w, pid, s)
			}
			before := w.sampleVCPUs(pid)
			if before.state == vcpuExiting || (before.state == vcpuStopped) != test.want {
				t.Fatalf("the vCPU state is %d before the kill", before.state)
			}
			if err := syscall.Kill(pid, syscall.SIGKILL); err != nil {
				t.Fatal(err)
			}
			for range 3 { // the first sample may still find the process, the last does not
				now := w.sampleVCPUs(pid)
				if now.state != vcpuExiting || now.onlyExitedSince(before) != test.want {
					t.Fatalf("after the kill: %+v, only exited: %t", now, now.onlyExitedSince(before))
				}
				t.Logf("exiting has used %v of CPU time so far", time.Duration(now.ns-before.ns))
				if before.state == vcpuRunning {
					break // later samples would already start from the exiting state
				}
				before = now
				time.Sleep(sampleInterval)
			}
		})
	}
}

// signalAndWait sends a signal and waits until the vCPU threads have changed state.
func signalAndWait(t *testing.T, w *watchedHost, pid int, s syscall.Signal) {
	t.Helper()
	if err := syscall.Kill(pid, s); err != nil {
		t.Fatal(err)
	}
	want := map[syscall.Signal]vcpuState{syscall.SIGSTOP: vcpuStopped, syscall.SIGCONT: vcpuRunning}[s]
	for end := time.Now().Add(10 * time.Second); w.sampleVCPUs(pid).state != want; time.Sleep(time.Millisecond) {
		if time.Now().After(end) {
			t.Fatalf("%v has no effect", s)
		}
	}
}

func TestParseVCPUState(t *testing.T) {
	stat := func(state, flags, pending string) []byte {
		fields := append([]string{"7", "(CPU 0/TCG) x)", state}, strings.Fields("1 7 7 0 -1 "+flags+strings.Repeat(" 0", 21)+" "+pending+strings.Repeat(" 0", 21))...)
		return []byte(strings.Join(fields, " "))
	}
	for name, test := range map[string]struct {
		stat []byte
		err  error
		want vcpuState
	}{
		"runs":        {stat("R", "4194368", "0"), nil, vcpuRunning},
		"sleeps":      {stat("S", "4194368", "0"), nil, vcpuRunning},
		"stopped":     {stat("T", "4194368", "0"), nil, vcpuStopped},
		"to continue": {stat("T", "4194368", "131072"), nil, vcpuStopped},
		"kill comes":  {stat("R", "4194368", "256"), nil, vcpuExiting},
		"exits":       {stat("R", "4194372", "0"), nil, vcpuExiting},
		"is dead":     {stat("Z", "4194372", "0"), nil, vcpuExiting},
		"gone":        {nil, os.ErrNotExist, vcpuExiting},
		"cut short":   {[]byte("7 (x) T 1"), nil, vcpuRunning},
		"nothing":     {nil, nil, vcpuRunning},
	} {
		if got := parseVCPUState(test.stat, test.err); got != test.want {
			t.Errorf("%s: %d, want %d", name, got, test.want)
		}
	}
}
