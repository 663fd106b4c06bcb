package lab

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"vmctl/store/needtest"
	"vmctl/vm/host"
	"vmctl/vm/qmp"
)

// startSpinningQEMU starts a QEMU whose firmware is an endless loop, and writes its trace where the
// recorder expects it.
func startSpinningQEMU(t *testing.T, dir, name string, extraArgs ...string) *watchedHost {
	t.Helper()
	needtest.QEMU(t)
	firmware := make([]byte, 64<<10)
	copy(firmware[len(firmware)-16:], []byte{0xeb, 0xfe}) // at the reset vector
	image, socket := filepath.Join(dir, "firmware"), filepath.Join(dir, name)
	if err := os.WriteFile(image, firmware, 0o600); err != nil {
		t.Fatal(err)
	}
	qemu := exec.Command("qemu-system-x86_64", append([]string{"-name", name + ",debug-threads=on",
		"-nodefaults", "-no-user-config", "-display", "none", "-vga", "none",
		"-machine", "pc-q35-7.2", "-accel", "tcg", "-smp", "2", "-m", "32M", "-bios", image, "-qmp", "unix:" + socket + ",server=on,wait=off",
		"-msg", "timestamp=on", "-trace", "vm_state_notify", "-D", socket + ".runs"}, extraArgs...)...)
	qemu.Stderr = os.Stderr
	if err := qemu.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = qemu.Process.Kill(); _ = qemu.Wait() })
	// Start can return before the kernel has set the new command line, so wait for that.
	err := Eventually(t.Context(), 20*time.Second, func() error {
		cmdline, err := os.ReadFile(fmt.Sprintf("/proc/%d/cmdline", qemu.Process.Pid))
		if err == nil && !bytes.Contains(cmdline, []byte(socket)) {
			err = fmt.Errorf("its words are %q", cmdline)
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	return &watchedHost{name: name, qemuPID: func(context.Context) int { return qemu.Process.Pid }, tracePath: func(int) string { return socket + ".runs" }}
}

// execute sends one QMP command and waits until QEMU is in the given run state.
func (w *watchedHost) execute(t *testing.T, command string, args any, state string) {
	t.Helper()
	var client *qmp.Client
	err := Eventually(t.Context(), 20*time.Second, func() (err error) {
		client, err = qmp.Dial(t.Context(), strings.TrimSuffix(w.tracePath(0), ".runs"), nil)
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	defer client.Close()
	if err := client.Execute(t.Context(), command, args, nil); err != nil {
		t.Fatal(err)
	}
	err = Eventually(t.Context(), 20*time.Second, func() error {
		status, err := qmp.QueryStatus(t.Context(), client)
		if err == nil && status.Status != state {
			err = fmt.Errorf("it is %s, not %s", status.Status, state)
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
}

// TestRecorderSeesExecution checks that a standby QEMU next to a running one never counts as split
// brain, even while it starts or loads state. Once the standby runs, the recorder must detect that
// by itself.
func TestRecorderSeesExecution(t *testing.T) {
	dir := t.TempDir()
	primary := startSpinningQEMU(t, dir, "a")
	saved := startSpinningQEMU(t, dir, "saved")
	state := filepath.Join(dir, "state")
	saved.execute(t, "stop", nil, "paused")
	saved.execute(t, "migrate", map[string]string{"uri": "exec:cat >" + state}, "postmigrate")

	standby := startSpinningQEMU(t, dir, "b", "-S", "-incoming", "defer")
	ctx, cancel := context.WithCancel(t.Context())
	r := &SplitBrainDetector{hosts: []*watchedHost{primary, standby}, cancel: cancel}
	if err := Eventually(ctx, 20*time.Second, func() error {
		defer standby.close()
		if standby.sampleVCPUs(standby.qemuPID(ctx)); standby.vcpus == nil {
			return errors.New("it has no vCPUs yet")
		}
		return nil
	}); err != nil {
		t.Fatal(err)
	}
	// The trace exists from the first moment in which the standby's vCPUs can use CPU time.
	r.checkOverlap(time.Now(), []busyQEMU{{watchedHost: primary, pid: primary.qemuPID(ctx)}, {watchedHost: standby, pid: standby.qemuPID(ctx)}})
	r.tasks.Go(func() { r.sample(ctx) })
	time.Sleep(time.Second) // let the recorder sample; the end of the test proves that it does
	expectNoViolation := func(when string) {
		r.mu.Lock()
		defer r.mu.Unlock()
		if r.violations != nil || !strings.Contains(r.benignOverlaps[0], "it waits") {
			t.Errorf("%s: %q, %q", when, r.violations, r.benignOverlaps)
		}
	}
	expectNoViolation("while it waited")
	standby.execute(t, "migrate-incoming", map[string]string{"uri": "exec:cat " + state}, "paused")
	time.Sleep(time.Second)
	expectNoViolation("after it had loaded the state")
	standby.execute(t, "cont", nil, "running")
	_ = Eventually(ctx, 20*time.Second, func() error {
		r.mu.Lock()
		defer r.mu.Unlock()
		if len(r.violations) == 0 {
			return errors.New("it is not seen yet")
		}
		return nil
	})
	if violations := r.Stop(); len(violations) == 0 || !strings.Contains(violations[0], "ran on both hosts") {
		t.Errorf("a second execution was not seen: %q, %q", violations, r.benignOverlaps)
	} else {
		t.Log(r.benignOverlaps, violations[0])
	}
}

// TestRecorderFindsTheNextQEMU checks that the recorder rescans a host when the known QEMU has
// exited, and periodically while that QEMU still exists.
func TestRecorderFindsTheNextQEMU(t *testing.T) {
	for name, ends := range map[string]bool{"the first has ended": true, "the first only stands still": false} {
		t.Run(name, func(t *testing.T) {
			dir := t.TempDir()
			primary, first, next := startSpinningQEMU(t, dir, "a"), startSpinningQEMU(t, dir, "b", "-S"), startSpinningQEMU(t, dir, "next")
			ctx, cancel := context.WithCancel(t.Context())
			scanned := make(chan struct{}, 1)
			var other atomic.Bool
			b := &watchedHost{name: "b", tracePath: next.tracePath, qemuPID: func(ctx context.Context) int {
				found := first
				if other.Load() {
					found = next
				}
				select {
				case scanned <- struct{}{}:
				default:
				}
				return found.qemuPID(ctx)
			}}
			r := &SplitBrainDetector{hosts: []*watchedHost{primary, b}, cancel: cancel}
			r.tasks.Go(func() { r.sample(ctx) })
			<-scanned // the recorder has found the first QEMU
			other.Store(true)
			if ends {
				if err := syscall.Kill(first.qemuPID(ctx), syscall.SIGKILL); err != nil {
					t.Fatal(err)
				}
			}
			err := Eventually(ctx, 20*time.Second, func() error {
				r.mu.Lock()
				defer r.mu.Unlock()
				if len(r.violations) == 0 {
					return errors.New("the second execution is not seen")
				}
				return nil
			})
			if violations := r.Stop(); err != nil {
				t.Error(err)
			} else {
				t.Log(violations[0])
			}
		})
	}
}

// TestRecorderIgnoresKilledStandby checks that a killed standby does not count as having executed
// the guest, however much CPU time its exit takes, and even if it is killed right after launch.
func TestRecorderIgnoresKilledStandby(t *testing.T) {
	dir := t.TempDir()
	primary, standby := startSpinningQEMU(t, dir, "a"), startSpinningQEMU(t, dir, "b", "-S", "-incoming", "defer")
	both := []busyQEMU{{watchedHost: primary, pid: primary.qemuPID(t.Context())}, {watchedHost: standby, pid: standby.qemuPID(t.Context())}}
	var r SplitBrainDetector
	if err := Eventually(t.Context(), 20*time.Second, func() error { _, err := os.Stat(standby.tracePath(0)); return err }); err != nil {
		t.Fatal(err)
	}
	if err := syscall.Kill(both[1].pid, syscall.SIGKILL); err != nil {
		t.Fatal(err)
	}
	r.checkOverlap(time.Now(), both)
	if len(r.violations) != 0 || len(r.benignOverlaps) != 1 {
		t.Errorf("%q, %q", r.violations, r.benignOverlaps)
	}
}

// TestRecorderAssumesExecutionWithoutTrace checks how traces are interpreted. A missing or
// unparsable trace counts as execution.
func TestRecorderAssumesExecutionWithoutTrace(t *testing.T) {
	dir, now := t.TempDir(), time.Unix(1795705304, 500000000)
	const waited = "7@1795705304.400000:vm_state_notify running 0 reason 3 (paused)\n"
	for name, test := range map[string]struct {
		record string // "" means no trace file
		ran    bool
	}{
		"no record":            {"", true},
		"waits":                {waited, false},
		"nothing yet":          {"\n", false},
		"runs":                 {waited + "7@1795705304.466555:vm_state_notify running 1 reason 9 (running)\n", true},
		"paused since":         {"7@1795705304.1:vm_state_notify running 1 reason 9 (running)\n" + waited, true},
		"runs later":           {waited + "7@1795705304.500001:vm_state_notify running 1 reason 9 (running)\n", false},
		"cut at its beginning": {"vm_state_notify running 1 reason 9 (running)\n", true},
		"no such times":        {"7@soon:vm_state_notify running 1 reason 9 (running)\n", true},
	} {
		path := filepath.Join(dir, name)
		if test.record != "" {
			if err := os.WriteFile(path, []byte(test.record), 0o600); err != nil {
				t.Fatal(err)
			}
		}
		l := busyQEMU{watchedHost: &watchedHost{tracePath: func(int) string { return path }}}
		if why, ran := l.hasExecuted(now); ran != test.ran {
			t.Errorf("%s: %t, %s", name, ran, why)
		}
	}
}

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
		rest := "1 7 7 0 -1 " + flags + strings.Repeat(" 0", 21) + " " + pending + strings.Repeat(" 0", 21)
		fields := append([]string{"7", "(CPU 0/TCG) x)", state}, strings.Fields(rest)...)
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

// Two of the probes begin with the same arguments. An agent that gets the other one's answer does not know its CPU.
func TestCachedProbesAnswerAsQEMUDoes(t *testing.T) {
	needtest.QEMU(t)
	h := &Host{lab: &Lab{CacheProbes: true}, dir: filepath.Join(t.TempDir(), "a")}
	if err := h.installQEMU(); err != nil {
		t.Fatal(err)
	}

	for range 2 {
		got, err := host.NewQEMUProber(h.DefaultQEMUPath(), nil).ProbeIfChanged()
		if err != nil || !got.TCG.FeaturesKnown() || len(got.Machines) == 0 {
			t.Errorf("the CPU is %+v, with %d machine types: %v", got.TCG, len(got.Machines), err)
		}
	}
}
