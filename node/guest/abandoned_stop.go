package guest

import (
	"context"

	"vmctl/node/events"
	"vmctl/node/operation"
	"vmctl/node/records"
	"vmctl/node/state"
	"vmctl/vm"
	"vmctl/vm/guard"
	"vmctl/vm/wait"
)

// A guest that is meant to stop does not fail over. If nobody waits for its shutdown any more, it may ignore the request for
// good, or still be saving. So it is not killed, but meant to run again, and stays stopped if it does shut down.

// AbandonStop withdraws a stop whose command has failed, if the guest still runs.
func (pw *Power) AbandonStop() {
	pw.isStopAbandoned.Store(true)
	pw.guest.WakeWaiters()
}

// IsAskedToStop reports whether the guest runs, but would stay stopped if it shut down now.
func (pw *Power) IsAskedToStop() bool {
	now := pw.guest.State()
	return now.IsRunning() && (!now.ShouldRun() || now.Record().AfterShutdown == records.StaysStopped)
}

// stopWithdrawer withdraws the abandoned stops of one QEMU.
type stopWithdrawer struct {
	power   *Power
	machine *state.Machine
	steps   *stepLock
	journal *events.Journal
}

func (sw stopWithdrawer) run(ctx context.Context) {
	pw, g := sw.power, sw.power.guest
	if sw.machine.StartedByPreviousAgent { // its commands have ended with it
		pw.isStopAbandoned.Store(true)
	}

	for g.Await(ctx, func(*state.State) bool { return pw.isStopAbandoned.Load() }) == nil {
		pw.isStopAbandoned.Store(false)
		if g.ShouldRun() {
			continue
		}

		err := sw.steps.runUnlessCancelled(ctx, func() error { return sw.withdraw(ctx) })
		if err != nil && wait.Sleep(ctx, leaseRecordRetryInterval) {
			g.Log.Warn("cannot withdraw an interrupted stop; retrying", "error", err)
			pw.isStopAbandoned.Store(true)
		}
	}
}

// withdraw must be called within a step, so that no stop is in progress.
func (sw stopWithdrawer) withdraw(ctx context.Context) error {
	pw, g := sw.power, sw.power.guest
	_, hasExited := sw.machine.Exited()
	if hasExited || g.ShouldRun() || g.OwnedOperations().Has(operation.OfKind(operation.Remove)) {
		return nil
	}

	// The guest's record goes first. After a power cut, the lease record alone would have a failover start a stopped guest.
	err := g.UpdateRecord(func(r *records.Guest) { r.Run, r.AfterShutdown = true, records.StaysStopped })
	if err != nil {
		return err
	}

	err = pw.lease.RepairLeaseRecord(ctx)
	if err != nil {
		pw.lease.MarkLeaseRecordStale()
	}

	text := "the stop of " + g.Name() + " was interrupted; it keeps running with its protection, and stays stopped if it still shuts down"
	sw.journal.Record(events.Warning, "operation-undone", g.Name(), text)
	return nil
}

// noteAfterShutdown only logs a failure, which must not keep a host from shutting its guests down.
func noteAfterShutdown(g *state.Guest, next records.AfterShutdown) {
	if g.State().Record().AfterShutdown == next {
		return
	}

	err := g.UpdateRecord(func(r *records.Guest) { r.AfterShutdown = next })
	if err != nil {
		g.Log.Warn("cannot store what follows the guest's shutdown", "error", err)
	}
}

// finishAbandonedStop keeps a guest stopped that has obeyed its abandoned stop.
func (eh *exitHandler) finishAbandonedStop(ctx context.Context) {
	name := eh.guest.Name()
	eh.journal.Record(events.Info, "guest-stopped", name, name+" has shut down for a stop that was interrupted, and stays stopped")
	eh.storeStop(ctx)
}

// handleUnobservedExit is for a QEMU that has exited while no agent ran. Its guest starts again, unless it has obeyed an abandoned stop.
func (eh *exitHandler) handleUnobservedExit(ctx context.Context, exit *guard.ExitRecord) {
	st := eh.guest.State()
	if !vm.IsShutdown(exit) || exit.Epoch != st.Epoch() || st.PendingRestore() != nil {
		return
	}
	if st.Record().Run && st.Record().AfterShutdown == records.StaysStopped {
		eh.finishAbandonedStop(ctx)
	}
}
