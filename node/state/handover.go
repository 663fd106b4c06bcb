package state

// HasCopy reports whether this node has disks of the guest on which `vmctl ha promote` can run it: a replica, a
// completed seed, or those from which it ran here.
func (s *State) HasCopy() bool {
	if s.unseated || !s.local.HasDisks() || s.local.Seat != s.seat {
		return false
	}
	return !s.local.Seed || s.replica != nil && s.replica.DiskConsistency().Consistent
}

// PromotableCopy is like HasCopy, but false for a replica that is known to be damaged.
func (s *State) PromotableCopy() bool { return s.HasCopy() && s.recoveryPoint.Damage == "" }
