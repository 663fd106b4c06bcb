package replication

import (
	"vmctl/node/records"
)

// noteStoppedTakeover records a takeover as a switchover if the guest was off and its replica complete, as after a shutdown of the
// cluster. The disks here are then those that the new owner started from, and have not diverged. The caller must hold s.replicaMu.
func (s *Secondary) noteStoppedTakeover() error {
	now := s.guest.State()
	local := now.LocalState()
	spec := now.Record().Spec

	hasOwnersDisks := local.Epoch != 0 && local.Prepared == 0 && local.SwitchedOver == nil && local.DiskFailure == ""
	hasKeptAll := now.Record().KeptOf(local.Epoch) == records.KeptAll
	if !hasOwnersDisks || !hasKeptAll || len(local.UserFiles) > 0 || spec.HasSharedDisks() || !s.guest.FailoverKeptAllWrites(local.Epoch) {
		return nil
	}

	var disks []string
	for _, d := range spec.LocalDisks() {
		disks = append(disks, d.Name)
	}
	lastChange, isUnchanged := s.guest.Ledger().UnchangedSinceCleanExit(disks)
	if !isUnchanged {
		return nil
	}

	return s.guest.UpdateLocalState(func(p *records.LocalState) {
		p.SwitchedOver = &records.SwitchoverPoint{Epoch: local.Epoch}
		p.SwitchedOverAt = lastChange
	})
}
