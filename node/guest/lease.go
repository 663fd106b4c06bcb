package guest

import (
	"vmctl/ha"
	"vmctl/ha/seat"
	"vmctl/node/state"
)

// The lease core (package ha) decides which node may run each guest. The Manager's methods in this file
// implement lease.GuestActionHandler: they pass each decision to its guest, and ignore decisions
// about unknown or removed guests.

// SetOwner updates a guest's owner and epoch from its lease record.
func (a *Manager) SetOwner(record ha.GuestRecord) {
	if g := a.Get(seat.Of(record.Guest).UUID); g != nil {
		setLeaseRecord(g.Guest, record)
	}
}

func setLeaseRecord(g *state.Guest, record ha.GuestRecord) {
	partner := record.Owner
	if string(partner) == g.NodeName() {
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

// ConfirmOutputMayOpen records the lease core's confirmation that a guest can no longer fail over fast.
func (a *Manager) ConfirmOutputMayOpen(answer ha.OutputMayOpen) {
	if g := a.Get(string(answer.Guest)); g != nil {
		g.ConfirmOutputMayOpen(answer)
	}
}
