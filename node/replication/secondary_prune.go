package replication

import (
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"time"

	"vmctl/node/events"
	"vmctl/node/records"
	"vmctl/store/durable"
)

// DivergedDiskRetentionPolicy decides which diverged disks may be pruned. Each removal is logged as
// an event first.
type DivergedDiskRetentionPolicy struct {
	// KeepNewest is how many of a guest's newest sets of diverged disks, one per epoch, are always
	// retained, counted across both nodes. A negative value retains all.
	KeepNewest int
	// MinAge is the time for which the user wants older sets retained. If it is 0, a set whose failover
	// has lost no more than the protection level allows is removed at once, and any other set never.
	MinAge time.Duration
}

// removable returns the entries of list that may be pruned. onPeer lists the other node's diverged
// disks. ages says, by epoch, for how long each entry has been retained.
func (p DivergedDiskRetentionPolicy) removable(list, onPeer []records.DivergedDisks, ages map[uint64]time.Duration) (expired []records.DivergedDisks) {
	for _, k := range list {
		newer := 0
		for _, other := range slices.Concat(list, onPeer) {
			if other.Epoch > k.Epoch {
				newer++
			}
		}
		if p.KeepNewest >= 0 && newer >= p.KeepNewest && (p.MinAge == 0 && k.ReplicaComplete || p.MinAge > 0 && ages[k.Epoch] > p.MinAge) {
			expired = append(expired, k)
		}
	}
	return expired
}

// Prune removes the diverged disks that the policy allows, but only if isInSync reports
// that the guest's replica is in sync. Until then the diverged disks may be the only other copy.
// Calls must not overlap.
func (s *DivergedStore) Prune(policy DivergedDiskRetentionPolicy, onPeer []records.DivergedDisks, isInSync func() bool) {
	list, err := s.List()
	if err != nil {
		s.guest.Log.Warn("cannot read the diverged disks", "error", err)
		return
	}
	if policy.MinAge > 0 {
		if err := s.ages.advance(filepath.Join(s.guest.Layout.State, divergedAgesFile), list); err != nil {
			s.guest.Log.Warn("cannot store the age of the diverged disks; they may be retained for longer", "error", err)
		}
	}
	expired := policy.removable(list, onPeer, s.ages.byEpoch)
	if len(expired) == 0 || !isInSync() {
		return
	}
	why := fmt.Sprintf("the replica is complete, the newest %d copies are kept, and these disks are older than %v", policy.KeepNewest, policy.MinAge)
	if policy.MinAge == 0 {
		why = fmt.Sprintf("the replica is complete, the newest %d copies are kept, and the failover lost no more than the protection level allows", policy.KeepNewest)
	}
	for _, k := range expired {
		if err := s.Remove(k, why); err != nil {
			s.host.Journal.Record(events.Warning, "kept-stays", s.guest.Name(), err.Error())
		}
	}
	s.host.Peers.TriggerSync()
}

const (
	divergedAgesFile = "kept-ages.json"
	// agesStoreInterval is how much of the ages a restart of the agent can forget.
	agesStoreInterval = 10 * time.Minute
)

// retentionAges counts for how long agents have run while each set of diverged disks existed. It uses the monotonic
// clock: by the wall clock, disks that were set aside after a power cut had reset the clock would look decades old.
type retentionAges struct {
	byEpoch             map[uint64]time.Duration
	countedAt, storedAt time.Time
}

// advance adds the time since its last call to the sets in list, and forgets all others.
func (a *retentionAges) advance(path string, list []records.DivergedDisks) error {
	now := time.Now()
	if a.countedAt.IsZero() {
		a.countedAt, a.storedAt = now, now
		if data, err := os.ReadFile(path); err != nil || json.Unmarshal(data, &a.byEpoch) != nil {
			a.byEpoch = nil // counting anew only retains the disks for longer
		}
	}
	ages := map[uint64]time.Duration{}
	for _, k := range list {
		if age, isKnown := a.byEpoch[k.Epoch]; isKnown {
			ages[k.Epoch] = age + now.Sub(a.countedAt)
		} else {
			ages[k.Epoch] = 0
		}
	}
	if a.byEpoch, a.countedAt = ages, now; len(ages) == 0 || now.Sub(a.storedAt) < agesStoreInterval {
		return nil
	}
	a.storedAt = now
	file, err := durable.FileSystem{}.WriteAtomic(path, func(f *durable.File) error { return errors.Join(json.NewEncoder(f).Encode(ages), f.Sync()) })
	if err != nil {
		return err
	}
	return file.Close()
}
