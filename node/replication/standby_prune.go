package replication

import (
	"fmt"
	"slices"
	"time"

	"vmctl/node/events"
	"vmctl/node/records"
)

// KeptPolicy says which kept disks may be removed. What is removed is named in an event
// before that.
type KeptPolicy struct {
	// Newest are how many of a guest stay, on both nodes together; below zero: all.
	Newest int
	// Least is how long others stay if they have acknowledged writes that the node that took
	// over lacked. With Any, that holds for all.
	Least time.Duration
	Any   bool
}

// removable picks those of list that may go; elsewhere are those on the other node.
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

// Prune removes what the policy allows, but only while the guest's replica is whole:
// until then the kept disks may be all there is.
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
