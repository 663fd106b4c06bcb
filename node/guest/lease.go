package guest

import (
	"context"
	"errors"
	"time"

	"vmctl/ha"
	"vmctl/ha/seat"
	"vmctl/node/records"
	"vmctl/node/state"
	"vmctl/vm/wait"
)

// The lease core (package ha) decides which node may run each guest. The Manager's methods in this file
// implement lease.GuestActionHandler: they pass each decision to its guest, and ignore decisions
// about unknown or removed guests.

// SetOwner updates a guest's owner and epoch from its lease record.
func (a *Manager) SetOwner(record ha.GuestRecord) {
	if g := a.Get(seat.Of(record.Guest).UUID); g != nil {
		g.setLeaseRecord(record)
	}
}

func (g *Guest) setLeaseRecord(record ha.GuestRecord) {
	partner := record.Owner
	if string(partner) == g.host.Name {
		partner = record.Standby
	}
	g.SetSeat(seat.Of(record.Guest).Number, string(partner))
	g.SetOwner(record.Owner, record.Epoch)
	g.SetGatedOnOwner(record.Gated)
}

// LeaveSeat takes this node out of a guest's pair.
func (a *Manager) LeaveSeat(uuid string) {
	if g := a.Get(uuid); g != nil {
		g.LeaveSeat()
	}
}

// RenewLease forwards a lease renewal to the guest.
func (a *Manager) RenewLease(lease ha.RenewLease) {
	if g := a.Get(string(lease.Guest)); g != nil {
		g.RenewLease(lease)
		return
	}
	if lease.Arm != 0 { // Arm asks the guard to enforce the lease; an unknown guest has no guard, so confirm at once
		a.tasks.Go(func() { a.host.Core.Submit(ha.GuardEnforcesLease{Guest: lease.Guest, EnforcementRequestID: lease.Arm}) })
	}
}

// TakeOver starts the failover of a guest to its replica on this node.
func (a *Manager) TakeOver(failover ha.TakeOver) {
	if g := a.Get(string(failover.Guest)); g != nil {
		g.TakeOver(failover)
	}
}

// Yield kills a guest that another node now owns.
func (a *Manager) Yield(yield ha.GiveUpOwnership) {
	if g := a.Get(string(yield.Guest)); g != nil {
		g.YieldOwnership(yield)
	}
}

// ConfirmReplicaAttachment records the lease core's confirmation that a guest's replica is attached
// (eligible for failover) or outdated.
func (a *Manager) ConfirmReplicaAttachment(id ha.GuestID, epoch, request uint64, attached bool) {
	if g := a.Get(string(id)); g != nil {
		g.ConfirmReplicaState(epoch, request, attached)
	}
}

// CountAckedLeaseChange records that the partner or the third vote has acknowledged the latest change of
// a guest's lease record.
func (a *Manager) CountAckedLeaseChange(settled ha.RecordChangeReplicated) {
	if g := a.Get(string(settled.Guest)); g != nil {
		g.CountAckedLeaseChange()
	}
}

// SetLeaseVerdict stores the lease core's latest explanation of why this node may or may not run a
// guest.
func (a *Manager) SetLeaseVerdict(note ha.DecisionExplanation) {
	if g := a.Get(string(note.Guest)); g != nil {
		g.SetLeaseVerdict(note)
	}
}

// MarkRemoved starts the local cleanup of a guest that its owner has removed.
func (a *Manager) MarkRemoved(id ha.GuestID) {
	if g := a.Get(string(id)); g != nil {
		g.MarkRemoved()
	}
}

// leaseRecordRetryInterval is how long to wait after a failed attempt to correct a guest's lease
// record, for example after a database error.
const leaseRecordRetryInterval = 2 * time.Second

// MarkLeaseRecordStale requests a repair of the guest's lease record, which holds the lease
// protocol's own copy of the protection level and desired state. Call it when a failed command may
// have changed only that copy. The repair happens once the guest runs and the database is writable.
func (g *Guest) MarkLeaseRecordStale() {
	select {
	case g.leaseRecordStale <- struct{}{}:
	default:
	}
}

// maintainLeaseRecord corrects the lease record now and after each MarkLeaseRecordStale, until ctx
// is done.
func (g *Guest) maintainLeaseRecord(ctx context.Context) {
	for warned := false; ctx.Err() == nil; {
		if err := g.reconcileLeaseRecord(ctx); err != nil && ctx.Err() == nil {
			if !warned {
				g.Log.Warn("cannot correct the guest's lease record after an interrupted command; retrying", "error", err)
			}
			warned = true
			wait.Sleep(ctx, leaseRecordRetryInterval)
			continue
		}
		warned = false
		select {
		case <-g.leaseRecordStale:
		case <-ctx.Done():
		}
	}
}

// reconcileLeaseRecord copies a running guest's protection level and desired state from the guest
// record, which users see, to the lease record, which decides failovers. A command writes the lease
// record first and the guest record second, so they differ if the agent died in between. The guest
// could then be shown as protected although the partner would not take it over.
func (g *Guest) reconcileLeaseRecord(ctx context.Context) error {
	for {
		if !g.leaseRecordDiffers(ctx) {
			return nil
		}
		if g.steps.tryLock() { // never block: the lock's holder may be waiting for the guest's exit, which waits for this goroutine
			break
		}
		wait.Sleep(ctx, time.Second/5)
	}
	defer g.steps.unlock()
	return g.RepairLeaseRecord(ctx)
}

// RepairLeaseRecord copies the guest's protection level and desired state to its lease record. The caller must hold the
// step lock.
func (g *Guest) RepairLeaseRecord(ctx context.Context) error {
	record := g.State().Record()
	err := g.RequestFromLeaseCore(ctx, func(id uint64, guest ha.GuestID) ha.Event {
		return ha.SetLevel{ID: id, Guest: guest, Level: ha.ProtectionLevel(record.Spec.Protection.Level)}
	})
	return errors.Join(err, g.RequestFromLeaseCore(ctx, func(id uint64, guest ha.GuestID) ha.Event { return ha.SetRun{ID: id, Guest: guest, Run: record.Run} }))
}

func (g *Guest) leaseRecordDiffers(ctx context.Context) bool {
	status, err := g.host.Core.GuestStatus(ctx, g.ID)
	if ctx.Err() != nil || err != nil || len(status.Guests) == 0 {
		return false
	}
	lease, record := status.Guests[0], g.State().Record()
	return lease.Level != ha.ProtectionLevel(record.Spec.Protection.Level) || record.Run && !lease.Run
}

// ConfirmOutputMayOpen records the lease core's confirmation that a guest can no longer fail over fast.
func (a *Manager) ConfirmOutputMayOpen(answer ha.OutputMayOpen) {
	if g := a.Get(string(answer.Guest)); g != nil {
		g.ConfirmOutputMayOpen(answer)
	}
}

// RequestFromLeaseCore sends a request about this guest to the lease core and waits for the reply.
func (g *Guest) RequestFromLeaseCore(ctx context.Context, newEvent func(requestID uint64, guest ha.GuestID) ha.Event) error {
	return g.host.Core.SubmitAndWait(ctx, func(requestID uint64) ha.Event { return newEvent(requestID, ha.GuestID(g.ID)) })
}

// stopConfirmTimeout is how long a stop waits for the partner or the third vote to acknowledge it.
const stopConfirmTimeout = 2 * time.Second

// SetShouldRun stores whether the guest should run, both in the guest record and in the lease core,
// which propagates the setting to the partner and the third vote.
func (g *Guest) SetShouldRun(ctx context.Context, shouldRun bool) error {
	if shouldRun {
		g.dropCheckpointBeforeStart(ctx)
	}
	ctx, cancel := context.WithTimeout(ctx, 10*time.Second)
	defer cancel()
	before := g.State()
	err := g.RequestFromLeaseCore(ctx, func(id uint64, guest ha.GuestID) ha.Event { return ha.SetRun{ID: id, Guest: guest, Run: shouldRun} })
	if err != nil {
		return err
	}
	if err := g.UpdateRecord(func(r *records.Guest) { r.Run = shouldRun }); err != nil || shouldRun {
		return err
	}
	g.clearStartAlarm() // a stopped guest is not expected to start
	if before.Record().Run == shouldRun {
		return nil
	}
	// Until the partner or the third vote knows of the stop, a failover would restart the guest. The stop
	// remains in effect even if neither answers.
	confirmCtx, cancel := context.WithTimeout(ctx, stopConfirmTimeout)
	defer cancel()
	if g.Await(confirmCtx, func(s *state.State) bool { return s.AckedLeaseChangeCount() != before.AckedLeaseChangeCount() }) != nil {
		g.Log.Warn("neither the partner nor the third vote has confirmed that the guest must stay stopped", "partner", g.State().Partner())
	}
	return nil
}

// dropCheckpointBeforeStart makes sure that a failover of a stopped guest's start boots it. From the moment at which the
// guest should run until its boot marks the replica outdated, the partner could resume the checkpoint of its last run.
func (g *Guest) dropCheckpointBeforeStart(ctx context.Context) {
	now := g.State()
	if now.IsRunning() || now.ShouldRun() || !now.Record().Spec.Protection.ResumesOnFailover() || !g.isReplicaEligible(ctx) {
		return
	}
	if err := g.Primary.DropStoppedCheckpoint(ctx); err != nil { // a partner that cannot open its replica cannot resume it either
		g.Log.Warn("cannot invalidate the checkpoint of the guest's last run", "partner", now.Partner(), "error", err)
	}
}
