//go:build long

package node_test

import (
	"context"
	"strings"
	"syscall"
	"testing"
	"time"

	"vmctl/node/api"
)

// TestStopWhileItIsStarted: a guest that is stopped while its policy starts it again is
// stopped when that is said, not up a moment later.
func TestStopWhileItIsStarted(t *testing.T) {
	t.Parallel()
	a := startAgent(t, "a")
	ctx := t.Context()
	v, err := a.Create(ctx, []byte("{name: web, memory: 64M, restart: {policy: always, backoff_seconds: 0.01}}"))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = a.Remove(context.Background(), "web", true) })
	if v, err = a.Act(ctx, "web", api.Start, 0); err != nil {
		t.Fatal(err)
	}
	if err := syscall.Kill(v.PID, syscall.SIGKILL); err != nil {
		t.Fatal(err)
	}
	eventually(t, "a new QEMU", func() bool { return len(qemus(t, v.UUID, v.PID)) > 0 })
	if v, err = a.Act(ctx, "web", api.Stop, 100*time.Millisecond); err != nil || v.State != "stopped" || v.Run {
		t.Errorf("stopped: %s, wanted %v, %v", v.State, v.Run, err)
	}
	if said := strings.Join(v.Warnings, "; "); said != "web did not shut down within 100ms and was ended by force" {
		t.Errorf("a guest that ignores its power button: %q", said)
	}
	if left := qemus(t, v.UUID, 0); len(left) > 0 {
		t.Errorf("it runs: processes %v", left)
	}
}

// endAfter ends what a failed test leaves of a guest that no agent knows any more.
func endAfter(t *testing.T, uuid string) {
	t.Cleanup(func() {
		for _, pid := range qemus(t, uuid, 0) {
			_ = syscall.Kill(pid, syscall.SIGKILL)
		}
	})
}

// TestBrokenOff: a user who does not wait for a start, or for the stop of what is being
// started, leaves no guest behind that runs and is not wanted; one who does not wait for
// a stop that the guest ignores can take it back.
func TestBrokenOff(t *testing.T) {
	t.Parallel()
	a := startAgent(t, "a")
	ctx := t.Context()
	v, err := a.Create(ctx, []byte("{name: web, memory: 64M, restart: {policy: always, backoff_seconds: 0.01}}"))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = a.Remove(context.Background(), "web", true) })
	breakOff := func(verb api.Verb, when func() bool) error {
		t.Helper()
		leaving, leave := context.WithCancel(ctx)
		defer leave()
		done := make(chan error)
		go func() { _, err := a.Act(leaving, "web", verb, 0); done <- err }()
		eventually(t, "the time to leave", when)
		leave()
		return <-done
	}
	unwanted := func() bool { v, err := a.VM(ctx, "web"); return err == nil && !v.Run }
	off := func() bool {
		v, err := a.VM(ctx, "web")
		return err == nil && !v.Run && v.State == "stopped" && len(qemus(t, v.UUID, 0)) == 0
	}
	up := func() bool { v, err := a.VM(ctx, "web"); return err == nil && v.Run && v.State == "running" }
	wished := func() bool { v, err := a.VM(ctx, "web"); return err == nil && v.Run }
	begun := func() bool { return len(qemus(t, v.UUID, 0)) > 0 }
	for rounds := 1; ; rounds++ {
		_ = breakOff(api.Start, begun)
		eventually(t, "the guest to be off after a start that was broken off", func() bool { return off() || up() })
		if off() {
			break
		}
		if rounds == 30 {
			t.Fatal("no start could be broken off")
		}
		if rounds == 3 { // on a busy host it is up before its process is found
			begun = wished
		}
		// It was up before its user had left, though he may not have heard of that.
		if _, err := a.Act(ctx, "web", api.Kill, 0); err != nil && api.AsError(err).Code != api.Conflict {
			t.Fatal(err)
		}
		eventually(t, "the guest to be off", off)
	}

	if v, err = a.Act(ctx, "web", api.Start, 0); err != nil {
		t.Fatal(err)
	}
	if err := syscall.Kill(v.PID, syscall.SIGKILL); err != nil {
		t.Fatal(err)
	}
	eventually(t, "a new QEMU", func() bool { return len(qemus(t, v.UUID, v.PID)) > 0 })
	_ = breakOff(api.Kill, unwanted)
	eventually(t, "the guest to be off after a kill that was broken off", off)

	if _, err = a.Act(ctx, "web", api.Start, 0); err != nil {
		t.Fatal(err)
	}
	_ = breakOff(api.Stop, unwanted) // it has no system that could obey
	if v, err = a.Act(ctx, "web", api.Start, 0); err != nil || !v.Run || v.State != "running" {
		t.Errorf("a stop that was taken back: %s, wanted %t, %v", v.State, v.Run, err)
	}
}

// TestChangeWhileItIsStarted: the hardware of a guest that is being started does not
// change under it.
func TestChangeWhileItIsStarted(t *testing.T) {
	t.Parallel()
	a := startAgent(t, "a")
	ctx := t.Context()
	v, err := a.Create(ctx, []byte("{name: web, memory: 64M}"))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = a.Remove(context.Background(), "web", true) })
	if _, err := a.Change(ctx, "web", []byte("{cpus: 2}")); err != nil {
		t.Errorf("a stopped guest: %v", err)
	}
	if v, err = a.Act(ctx, "web", api.Start, 0); err != nil {
		t.Fatal(err)
	}
	if err := syscall.Kill(v.PID, syscall.SIGKILL); err != nil {
		t.Fatal(err)
	}
	eventually(t, "a new QEMU", func() bool { return len(qemus(t, v.UUID, v.PID)) > 0 })
	want(t, "change a guest that is being started", of(a.Change(ctx, "web", []byte("{memory: 96M}"))), api.Conflict, "only while it is stopped")
}

// TestShutdownWhileOneIsStarted: a node that is shut down does not leave the guest on
// that was being started.
func TestShutdownWhileOneIsStarted(t *testing.T) {
	t.Parallel()
	config := dirs(t, "a")
	config.ShutdownTimeout = 10 * time.Second // it has no system that could obey
	a := nodeRun(t, config)
	ctx := t.Context()
	v, err := a.Create(ctx, []byte("{name: web, memory: 64M}"))
	if err != nil {
		t.Fatal(err)
	}
	endAfter(t, v.UUID)
	go func() { _, _ = a.Act(ctx, "web", api.Start, 0) }()
	eventually(t, "a QEMU", func() bool { return len(qemus(t, v.UUID, 0)) > 0 })
	report, err := a.Shutdown(ctx)
	if err != nil || len(report.Stopped) != 1 {
		t.Errorf("%+v, %v", report, err)
	}
	a.stop()
	if left := qemus(t, v.UUID, 0); len(left) > 0 {
		t.Errorf("processes %v are left", left)
	}
}
