package replication

import (
	"fmt"
	"slices"
	"time"

	"vmctl/node/events"
	"vmctl/node/records"
)

// DivergedPolicy decides which diverged disks may be pruned. Each removal is logged as an event
// first.
type KeptPolicy struct {
	// KeepNewest is how many epochs of a guest are always retained, counted across both nodes. A
	// negative value retains all.
	Newest int
	// MinAge is how long older epochs are retained if they have acknowledged writes that the new
	// owner never received. If MinAgeForAll is set, it applies to every epoch.
	Least time.Duration
	Any   bool
}

// removable returns the entries of list that may be pruned. onPeer lists the other node's diverged
// disks.
func (p KeptPolicy) removable(list, elsewhere []records.Kept, now time.Time) (gone []records.Kept) {
	for _, k := range list {
		newer := 0
		for _, other := range slices.Concat(list, elsewhere) {
			if other.Epoch > k.Epoch {
				newer++
			}
		}
		if p.Newest >= 0 && newer >= p.Newest && (now.Sub(k.Since) > p.Least || k.Whole && !p.Any) {
			gone = append(gone, k)
		}
	}
	return gone
}

// PruneDiverged removes the diverged disks that the policy allows, but only if isInSync reports
// that the guest's replica is in sync. Until then the diverged disks may be the only other copy.
func (s *StandbySide) Prune(policy KeptPolicy, elsewhere []records.Kept, whole func() bool) {
	list, err := s.Kept()
	if err != nil {
		s.guest.Log.Warn("cannot read the kept disks", "error", err)
		return
	}
	gone := policy.removable(list, elsewhere, time.Now())
	if len(gone) == 0 || !whole() {
		return
	}
	for _, k := range gone {
		why := fmt.Sprintf("the replica is complete, the newest %d copies are kept, and these disks are older than %v", policy.Newest, policy.Least)
		if k.Whole && !policy.Any {
			why = fmt.Sprintf("the replica is complete, the newest %d copies are kept, and the node that took over from these disks had every acknowledged write", policy.Newest)
		}
		if err := s.RemoveKept(k, why); err != nil {
			s.host.Journal.Record(events.Warning, "kept-stays", s.guest.Name(), err.Error())
		}
	}
	s.host.Soon()
}
