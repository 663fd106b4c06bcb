package guest

import (
	"vmctl/ha"
	"vmctl/node/state"
)

// The methods in this file forward the lease core's actions to the guests; see lease.Guests.
// Actions for unknown or removed guests are ignored.

// SetOwner updates a guest's owner and epoch from its lease record.
func (a *All) Owned(record ha.Record) {
	if g := a.Get(string(record.Guest)); g != nil {
		g.Place(record.Owner, record.Epoch)
	}
}

// Renew forwards a lease renewal to the guest.
func (a *All) Renew(lease ha.Renew) {
	if g := a.Get(string(lease.Guest)); g != nil {
		g.Renew(lease)
		return
	}
	if lease.Arm != 0 { // an unknown guest has no QEMU process here
		a.tasks.Go(func() { a.host.Core.Tell(ha.Armed{Guest: lease.Guest, Arm: lease.Arm}) })
	}
}

// TakeOver starts the failover of a guest to its replica on this node.
func (a *All) TakeOver(taking ha.TakeOver) {
	if g := a.Get(string(taking.Guest)); g != nil {
		g.TakeOver(taking)
	}
}

// Yield kills a guest that another node now owns.
func (a *All) Yield(yield ha.Yield) {
	if g := a.Get(string(yield.Guest)); g != nil {
		g.Yield(yield)
	}
}

// ConfirmReplicaState records the lease core's confirmation that a guest's replica is attached
// (eligible for failover) or outdated.
func (a *All) ReplicaState(id ha.GuestID, epoch uint64, attached bool) {
	if g := a.Get(string(id)); g != nil {
		g.ReplicaDecided(epoch, attached)
	}
}

// Settled records that a second voter has acknowledged the latest change of a guest's lease record.
func (a *All) Settled(settled ha.Settled) {
	if g := a.Get(string(settled.Guest)); g != nil {
		g.Change(func(s *state.State) { s.Settled++ })
	}
}

// Explain stores the lease core's explanation of its latest decision about a guest.
func (a *All) Explain(note ha.Note) {
	if g := a.Get(string(note.Guest)); g != nil {
		g.Change(func(s *state.State) { s.Verdict = note })
	}
}

// Forgotten starts the local cleanup of a guest that its owner has removed.
func (a *All) Forgotten(id ha.GuestID) {
	if g := a.Get(string(id)); g != nil {
		g.Forget()
	}
}
