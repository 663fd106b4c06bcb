package state

// PromotableCopy reports whether this node has disks of the guest on which `vmctl ha promote` can run it: a replica, a
// completed seed, or those from which it ran here.
func (s *State) PromotableCopy() bool {
	if s.unseated || !s.local.HasDisks() || s.local.Seat != s.seat || s.recoveryPoint.Damage != "" {
		return false
	}
	return !s.local.Seed || s.replica != nil && s.replica.DiskConsistency().Consistent
}
