package state

import (
	"vmctl/node/records"
	"vmctl/store"
	"vmctl/vm"
)

// UnlistedTakeover returns the completed takeover by this node that the guest's record does not list yet, or nil. Disks
// that have failed since then prove nothing.
func (s *State) UnlistedTakeover() *records.Takeover {
	if t := s.local.Takeover; t != nil && s.IsOwner() && s.local.Prepared == 0 && s.local.DiskFailure == "" && s.record.KeptOf(t.Epoch) == "" {
		return t
	}
	return nil
}

// HasNextOwnerAllWrites reports whether the next owner has durably stored all that this node's disks of an epoch contain.
// That takes the word of both nodes: this one has switched the guest over, and the other has kept every write. After a
// failover, these disks may have writes that were never sent.
func (g *Guest) HasNextOwnerAllWrites(epoch uint64) bool {
	now := g.State()
	hasSwitchedOver := now.local.SwitchedOver != nil && now.local.SwitchedOver.Epoch == epoch
	isSwitchingOver := now.local.SwitchoverEpoch == epoch && g.wasReplicaInSyncAtEndOf(epoch) // Left is stored only after a flush of the disks
	return now.record.KeptOf(epoch) == records.KeptAll && (hasSwitchedOver || isSwitchingOver)
}

// FailoverKeptAllWrites reports whether the takeover that ended such an epoch has kept all writes that the guest's
// protection level promises. It returns false if that is unknown.
func (g *Guest) FailoverKeptAllWrites(epoch uint64) bool {
	switch record := g.State().record; record.KeptOf(epoch) {
	case records.KeptAll, records.KeptToCheckpoint:
		return g.wasReplicaInSyncAtEndOf(epoch)
	case "": // an owner with an older release, which may have rolled back the migration of an unprotected guest
		return record.OwnProtection().Level != vm.ProtectNone && g.wasReplicaInSyncAtEndOf(epoch)
	}
	return false
}

func (g *Guest) wasReplicaInSyncAtEndOf(epoch uint64) bool {
	inSync := false
	_ = g.host.DB.View(func(tx *store.Tx) error {
		row, err := records.FailoverWriteLossRecords.Get(tx, g.ID)
		inSync = err == nil && row.Value.ReplicaComplete && row.Value.Epoch == epoch
		return err
	})
	return inSync
}
