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

// TestStopWhileRestarting checks that a guest stopped while its restart policy is starting it is
// down when the command returns, and stays down.
func TestStopWhileRestarting(t *testing.T) {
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
	eventually(t, "a new QEMU", func() bool { return len(qemuPIDs(t, v.UUID, v.PID)) > 0 })
	if v, err = a.Act(ctx, "web", api.Stop, 100*time.Millisecond); err != nil || v.State != "stopped" || v.Run {
		t.Errorf("after the stop: state %s, run %v, %v", v.State, v.Run, err)
	}
	if warnings := strings.Join(v.Warnings, "; "); warnings != "web did not shut down within 100ms and was killed" {
		t.Errorf("a guest that ignores its power button: %q", warnings)
	}
	if left := qemuPIDs(t, v.UUID, 0); len(left) > 0 {
		t.Errorf("the guest is still running: processes %v", left)
	}
}

// killQEMUOnCleanup kills any QEMU process of the guest that a failed test leaves behind.
func killQEMUOnCleanup(t *testing.T, uuid string) {
	t.Cleanup(func() {
		for _, pid := range qemuPIDs(t, uuid, 0) {
			_ = syscall.Kill(pid, syscall.SIGKILL)
		}
	})
}

// TestCanceledRequests checks two things. A canceled start request, or a canceled kill request for
// a starting guest, leaves no guest running that should be stopped. And if a stop request is
// canceled while the guest ignores its power button, a start request undoes the stop.
func TestCanceledRequests(t *testing.T) {
	t.Parallel()
	a := startAgent(t, "a")
	ctx := t.Context()
	v, err := a.Create(ctx, []byte("{name: web, memory: 64M, restart: {policy: always, backoff_seconds: 0.01}}"))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = a.Remove(context.Background(), "web", true) })
	actAndCancel := func(verb api.LifecycleOperation, when func() bool) error {
		t.Helper()
		requestCtx, cancel := context.WithCancel(ctx)
		defer cancel()
		done := make(chan error)
		go func() { _, err := a.Act(requestCtx, "web", verb, 0); done <- err }()
		eventually(t, "the time to leave", when)
		cancel()
		return <-done
	}
	unwanted := func() bool { v, err := a.VM(ctx, "web"); return err == nil && !v.Run }
	off := func() bool {
		v, err := a.VM(ctx, "web")
		return err == nil && !v.Run && v.State == "stopped" && len(qemuPIDs(t, v.UUID, 0)) == 0
	}
	up := func() bool { v, err := a.VM(ctx, "web"); return err == nil && v.Run && v.State == "running" }
	wanted := func() bool { v, err := a.VM(ctx, "web"); return err == nil && v.Run }
	begun := func() bool { return len(qemuPIDs(t, v.UUID, 0)) > 0 }
	for rounds := 1; ; rounds++ {
		_ = actAndCancel(api.Start, begun)
		eventually(t, "the guest to be off after a start that was broken off", func() bool { return off() || up() })
		if off() {
			break
		}
		if rounds == 30 {
			t.Fatal("no start could be cancelled")
		}
		if rounds == 3 { // cancel earlier from now on: on a busy host the guest is up before the test finds its process
			begun = wanted
		}
		// The guest was up before the request was canceled, although the client may not have seen
		// the reply.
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
	eventually(t, "a new QEMU", func() bool { return len(qemuPIDs(t, v.UUID, v.PID)) > 0 })
	_ = actAndCancel(api.Kill, unwanted)
	eventually(t, "the guest to be off after a kill that was broken off", off)

	if _, err = a.Act(ctx, "web", api.Start, 0); err != nil {
		t.Fatal(err)
	}
	_ = actAndCancel(api.Stop, unwanted) // the guest has no OS to handle the power button
	if v, err = a.Act(ctx, "web", api.Start, 0); err != nil || !v.Run || v.State != "running" {
		t.Errorf("a start after a cancelled stop: state %s, run %t, %v", v.State, v.Run, err)
	}
}

// TestChangeWhileStarting checks that the hardware of a starting guest cannot be changed.
func TestChangeWhileStarting(t *testing.T) {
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
	eventually(t, "a new QEMU", func() bool { return len(qemuPIDs(t, v.UUID, v.PID)) > 0 })
	wantError(t, "change a guest that is being started", errOf(a.Change(ctx, "web", []byte("{memory: 96M}"))), api.Conflict, "only while it is stopped")
}

// TestShutdownWhileGuestStarts checks that a node shutdown also stops a guest that was still
// starting.
func TestShutdownWhileGuestStarts(t *testing.T) {
	t.Parallel()
	config := newConfig(t, "a")
	config.ShutdownTimeout = 10 * time.Second // the guest has no OS to handle the power button
	a := runAgent(t, config)
	ctx := t.Context()
	v, err := a.Create(ctx, []byte("{name: web, memory: 64M}"))
	if err != nil {
		t.Fatal(err)
	}
	killQEMUOnCleanup(t, v.UUID)
	go func() { _, _ = a.Act(ctx, "web", api.Start, 0) }()
	eventually(t, "a QEMU", func() bool { return len(qemuPIDs(t, v.UUID, 0)) > 0 })
	report, err := a.Shutdown(ctx)
	if err != nil || len(report.Stopped) != 1 {
		t.Errorf("%+v, %v", report, err)
	}
	a.stop()
	if left := qemuPIDs(t, v.UUID, 0); len(left) > 0 {
		t.Errorf("leftover processes: %v", left)
	}
}
