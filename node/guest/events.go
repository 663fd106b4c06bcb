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
func (sv *supervisor) watchEvents(ctx context.Context, m *state.Machine) {
	g := sv.guest
	qemuEvents, cancel := m.Events()
	defer cancel()
	record := sv.journal.Record
	full := sv.failover.newDiskFullHandler(m)
	defer func() {
		if !sv.lifetime.IsAgentStopping() { // clear the disk-error alarm, unless the next agent is to inherit it
			full.onRunState(ctx, vm.StateStopped)
		}
	}()
	if runState, err := m.RunState(ctx); err == nil { // an adopted guest may already be paused or panicked
		full.onRunState(ctx, runState)
		sv.wakeIfSuspended(ctx, m, runState)
		if runState == vm.StatePanicked {
			sv.exits.handlePanic(ctx, m)
		}
	}
	var resetNotedAt time.Time // not the stored time, which a failed write leaves as it was
	for {
		var event vm.Event
		var open bool
		select {
		case event, open = <-qemuEvents:
		case <-full.check:
			full.retryWrite(ctx)
			full.leaveFullPool(ctx)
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
			sv.exits.handlePanic(ctx, m)
		case vm.EventRunState:
			full.onRunState(ctx, event.State)
			sv.wakeIfSuspended(ctx, m, event.State)
		case vm.EventReset:
			g.Layout.MarkBootInSerialLog()
			if time.Since(resetNotedAt) >= minResetInterval {
				resetNotedAt = time.Now()
				noteBoot(g)
			}
			sv.journal.RecordThrottled(events.Info, "guest-reset", g.Name(), g.Name()+" reboots")
		case vm.EventShutdown:
			sv.primary.InvalidateCheckpoints(ctx, "the guest shut itself down")
		case vm.EventMonitorLost:
			record(events.Alarm, "monitor-lost", g.Name(), fmt.Sprintf("%s runs, but its QEMU has stopped answering", g.Name()))
		}
	}
}

// wakeIfSuspended wakes a guest that has suspended itself to RAM, because it can be neither checkpointed nor migrated like that. BIOS
// guests are offered that state, and hiding it would change their hardware.
func (sv *supervisor) wakeIfSuspended(ctx context.Context, m *state.Machine, runState vm.RunState) {
	if runState != vm.StateSuspended {
		return
	}

	sv.guest.Log.Info("the guest has suspended itself to RAM; waking it")
	err := m.Wake(ctx)
	if err != nil {
		sv.guest.Log.Warn("cannot wake the guest", "error", err)
	}
}
