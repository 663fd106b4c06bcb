package guest

import (
	"context"
	"errors"
	"sync"
	"time"

	"vmctl/ha"
	"vmctl/node/events"
	"vmctl/node/replication"
	"vmctl/node/state"
)

// supervisor runs what the other parts do for a running guest, for as long as its QEMU lasts.
type supervisor struct {
	guest         *state.Guest
	lease         *LeaseRecord
	failover      *diskFailover
	sharedStorage *sharedStorage
	hardware      *Hardware
	restorer      *SnapshotRestorer
	adopter       *adopter
	exits         *exitHandler
	primary       *replication.Primary
	secondary     *replication.Secondary
	core          state.LeaseEventSink
	journal       *events.Journal
	alarms        *events.Alarms
	lifetime      agentLifetime
}

// supervise runs the background tasks of a running guest until QEMU exits or ctx is done. If ctx
// ended because this node lost ownership, the guest is killed. If the agent is stopping, the guest
// keeps running.
func (sv *supervisor) supervise(ctx context.Context, m *state.Machine, start lastStart, power *Power) {
	g := sv.guest
	began := time.Now()
	sv.restorer.forgetRetained()
	m.GuestClockSyncer = sv.newClockSyncer(m, start.attempt)
	m.Connections.Store(sv.newConnectionWatch(m, m.ResumedConnections != nil))
	g.ResetOutputGate(m.StartedByPreviousAgent)
	tasksCtx, cancel := context.WithCancel(ctx)
	var tasks sync.WaitGroup
	isHeld := sv.primary.IsHoldingGuest()
	if isHeld { // the start is complete only when the guest's CPUs run
		tasks.Go(func() { sv.primary.Replicate(tasksCtx, m) })
		sv.primary.AwaitEndOfHold(ctx, m)
		if m.GuestClockSyncer != nil && m.RunStateAfterHold != "" {
			m.GuestClockSyncer.RecordGuestPause(time.Since(began))
		}
	}
	g.FinishStart(m)
	sv.adopter.markProbed()
	sv.alarms.RaiseOrClear(alarmStart, g.Name(), false, "")
	disks := sv.failover.newDiskWatcher(ctx, m, sv.sharedStorage.newWatcher(m))
	tasks.Go(func() { disks.run(tasksCtx) })
	tasks.Go(func() { sv.awaitMemory(tasksCtx, m) })
	if !isHeld {
		tasks.Go(func() { sv.primary.Replicate(tasksCtx, m) })
	}
	tasks.Go(func() { sv.primary.Output.ReportGate(tasksCtx, m.Epoch) })
	tasks.Go(func() { sv.announceUntil(tasksCtx, m, start.oldCopyEndsAt) })
	tasks.Go(func() { sv.primary.WatchRPO(tasksCtx) })
	tasks.Go(func() { sv.primary.WatchPeerQEMUCompat(tasksCtx) })
	tasks.Go(func() { sv.watchEvents(tasksCtx, m) })
	tasks.Go(func() { sv.syncClock(tasksCtx, m) })
	tasks.Go(func() { sv.hardware.reconcileHardware(tasksCtx, m) })
	tasks.Go(func() { sv.hardware.attachDevices(tasksCtx, m) })
	tasks.Go(func() { sv.hardware.keepWriteThrough(tasksCtx, m) })
	tasks.Go(func() { sv.primary.PersistTPM(tasksCtx, m) })
	tasks.Go(func() { sv.hardware.persistFirmware(tasksCtx) })
	tasks.Go(func() { sv.exits.watchForHang(tasksCtx, m) })
	tasks.Go(func() { sv.exits.endCrashLoopOnceStable(tasksCtx) })
	tasks.Go(func() { sv.watchConnections(tasksCtx, m) })
	tasks.Go(func() { sv.confirmAdoptedFailover(tasksCtx, m) })
	tasks.Go(func() { sv.lease.maintainLeaseRecord(tasksCtx) })
	stops := stopWithdrawer{power: power, machine: m, steps: sv.lease.steps, journal: sv.journal}
	tasks.Go(func() { stops.run(tasksCtx) })
	tasks.Go(func() { sv.secondary.CleanUpAfterFailover(tasksCtx) })
	select {
	case <-m.Done():
	case <-ctx.Done():
		if errors.Is(context.Cause(ctx), errYielded) {
			m.KillNow()
			<-m.Done()
		}
	}
	cancel()
	tasks.Wait()
	exit, exited := m.Exited()
	m.Close()
	if exited {
		sv.primary.RecordQEMUExit(exit)
		sv.primary.SaveTPMAfterExit(ctx)
	}
	sv.failover.endDiskWatch(exited)
	g.EndQEMUSupervision(exited)
	if exited {
		sv.restorer.cleanUpAfterExit()
		if !sv.exits.handleLostMemory(m) {
			sv.exits.handleExit(ctx, m, start.attempt, exit, time.Since(began))
		}
		g.FinishQEMUExitHandling()
	}
}

// confirmAdoptedFailover reports a failover as complete on behalf of a previous agent, which
// resumed the guest here but died before the completion was stored. It acts only if the lease core
// still lists that failover as pending.
func (sv *supervisor) confirmAdoptedFailover(ctx context.Context, m *state.Machine) {
	g := sv.guest
	pending := func(s *state.State) bool { return s.PendingFailover() != nil && s.PendingFailover().Epoch == m.Epoch }
	if !m.StartedByPreviousAgent || g.Await(ctx, pending) != nil {
		return
	}
	g.FinishFailover()
	sv.core.Submit(ha.TakeOverCompleted{Guest: ha.GuestID(g.ID), Epoch: m.Epoch})
}
