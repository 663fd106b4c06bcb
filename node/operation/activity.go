package operation

import "slices"

// Activity is what one node is doing with a guest at one moment.
type Activity struct {
	// Holders are the operations that are in progress, or wait to be recovered.
	Holders []Holder
	// IsInStep is set while the step lock is held, with or without an operation.
	IsInStep bool
}

// Has reports whether an operation matches.
func (a Activity) Has(matches func(Holder) bool) bool { return slices.ContainsFunc(a.Holders, matches) }

// HasKind reports whether there is an operation of the given kind.
func (a Activity) HasKind(kind Kind) bool {
	return a.Has(func(h Holder) bool { return h.Kind == kind })
}

// Uses reports whether an operation uses one of the resources.
func (a Activity) Uses(resources Resource) bool {
	return a.Has(func(h Holder) bool { return h.Uses&resources != 0 })
}

// IsBusy reports whether a step is running, or an operation, such as a snapshot, backup or disk move, uses the disks.
func (a Activity) IsBusy() bool { return a.IsInStep || a.Uses(Disks) }

// IsMigrating reports whether a command is migrating the guest.
func (a Activity) IsMigrating() bool {
	return a.Has(func(h Holder) bool { return h.Kind == Migrate && !h.IsUnattended })
}

// IsChangingPair reports whether the guest is between two seats. Its lease records have no protection
// level meanwhile, so they do not report it as unprotected.
func (a Activity) IsChangingPair() bool {
	return a.Has(func(h Holder) bool { return h.Kind == MoveReplica && h.IsFinishing && !h.IsUnattended })
}
