package replication

import (
	"fmt"
	"slices"
	"time"

	"vmctl/node/events"
	"vmctl/node/records"
)

// DivergedDiskRetentionPolicy decides which diverged disks may be pruned. Each removal is logged as
// an event first.
type DivergedDiskRetentionPolicy struct {
	// KeepNewest is how many of a guest's newest sets of diverged disks, one per epoch, are always
	// retained, counted across both nodes. A negative value retains all.
	KeepNewest int
	// MinAge is the minimum time for which diverged disks beyond the KeepNewest newest are
	// retained. It applies only to disks with acknowledged writes that the new owner never
	// received, unless MinAgeForAll is set.
	MinAge       time.Duration
	MinAgeForAll bool
}

// removable returns the entries of list that may be pruned. onPeer lists the other node's diverged
// disks.
func (p DivergedDiskRetentionPolicy) removable(list, onPeer []records.DivergedDisks, now time.Time) (expired []records.DivergedDisks) {
	for _, k := range list {
		newer := 0
		for _, other := range slices.Concat(list, onPeer) {
			if other.Epoch > k.Epoch {
				newer++
			}
		}
		if p.KeepNewest >= 0 && newer >= p.KeepNewest && (now.Sub(k.Since) > p.MinAge || k.Whole && !p.MinAgeForAll) {
			expired = append(expired, k)
		}
	}
	return expired
}

// PruneDivergedDisks removes the diverged disks that the policy allows, but only if isInSync reports
// that the guest's replica is in sync. Until then the diverged disks may be the only other copy.
func (s *Secondary) PruneDivergedDisks(policy DivergedDiskRetentionPolicy, onPeer []records.DivergedDisks, isInSync func() bool) {
	list, err := s.ListDivergedDisks()
	if err != nil {
		s.guest.Log.Warn("cannot read the diverged disks", "error", err)
		return
	}
	expired := policy.removable(list, onPeer, time.Now())
	if len(expired) == 0 || !isInSync() {
		return
	}
	for _, k := range expired {
		why := fmt.Sprintf("the replica is complete, the newest %d copies are kept, and these disks are older than %v", policy.KeepNewest, policy.MinAge)
		if k.Whole && !policy.MinAgeForAll {
			why = fmt.Sprintf("the replica is complete, the newest %d copies are kept, and the new owner had every acknowledged write at the failover", policy.KeepNewest)
		}
		if err := s.RemoveDivergedDisks(k, why); err != nil {
			s.host.Journal.Record(events.Warning, "kept-stays", s.guest.Name(), err.Error())
		}
	}
	s.host.NotifyPeer()
}
