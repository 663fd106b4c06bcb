package replication

import "vmctl/vm/disk"

// disposeOfTPMState deletes swtpm's files, which hold the guest's secrets, once the guest has no TPM or no disks on this node.
func (s *Secondary) disposeOfTPMState() {
	s.guest.DisposeOfRemovedTPM(s.host.Journal)

	now := s.guest.State()
	hasLeft := !now.IsOwner() && now.Owner() != "" && !now.IsRunning() && !now.LocalState().HasDisks()
	if !hasLeft || disk.IsMissing(string(s.guest.Layout.TPMStateDir())) {
		return
	}

	// The new owner has every change of the TPM, unless it may lack writes to the disks too.
	diverged, err := s.Diverged.List()
	s.guest.DeleteTPMState(s.host.Journal, err != nil || len(diverged) > 0)
}
