package guest

import (
	"context"
	"fmt"
	"time"

	"vmctl/node/events"
	"vmctl/node/state"
	"vmctl/vm"
)

// watchEvents handles the QEMU events of a running guest. It stops a guest whose kernel has
// panicked, so that the restart policy applies.
func (g *Guest) watchEvents(ctx context.Context, m *state.Machine) {
	qemuEvents, cancel := m.Events()
	defer cancel()
	record := g.host.Journal.Record
	full := diskFullHandler{Guest: g, machine: m}
	defer func() {
		if !g.host.guests.IsAgentStopping() { // clear the disk-error alarm, unless the next agent is to inherit it
			full.onRunState(ctx, vm.StateStopped)
		}
	}()
	if runState, err := m.RunState(ctx); err == nil { // an adopted guest may already be paused or panicked
		full.onRunState(ctx, runState)
		if runState == vm.StatePanicked {
			(crashHandler{g}).handlePanic(ctx, m)
		}
	}
	for {
		var event vm.Event
		var open bool
		select {
		case event, open = <-qemuEvents:
		case <-full.check:
			full.retryWrite(ctx)
			continue
		case <-ctx.Done():
			return
		}
		if !open {
			return
		}
		m.StatusCache.InvalidateRunState(time.Now())
		switch event.Kind {
		case vm.EventPanicked:
			(crashHandler{g}).handlePanic(ctx, m)
		case vm.EventRunState:
			full.onRunState(ctx, event.State)
		case vm.EventReset:
			g.Layout.MarkBootInSerialLog()
			g.host.Journal.RecordThrottled(events.Info, "guest-reset", g.Name(), g.Name()+" reboots")
		case vm.EventShutdown:
			g.Primary.InvalidateCheckpoints(ctx, "the guest shut itself down")
		case vm.EventMonitorLost:
			record(events.Alarm, "monitor-lost", g.Name(), fmt.Sprintf("%s runs, but its QEMU has stopped answering", g.Name()))
		}
	}
}

// handlePanic stops a guest after a kernel panic, unless its restart policy is never.
func (g crashHandler) handlePanic(ctx context.Context, m *state.Machine) {
	name := g.Name()
	g.host.Journal.Record(events.Alarm, "guest-panicked", name, fmt.Sprintf("the kernel of %s crashed (panic); see `vmctl vm logs %s`", name, name))
	if g.Spec().Restart.Policy == vm.RestartNever {
		return // leave the guest for inspection
	}
	if err := m.KillWithExitReason(ctx, vm.ExitPanicked); err != nil {
		g.Log.Warn("cannot stop a guest after a kernel panic", "error", err)
	}
}
