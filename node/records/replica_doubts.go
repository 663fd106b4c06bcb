package records

import (
	"slices"
	"time"

	"vmctl/store"
)

// KindReplicaDoubts is the kind of the shared records that hold ReplicaDoubts, by the guest's UUID. Like its backups, they outlive the guest.
const KindReplicaDoubts = "replica-doubts"

// ReplicaDoubt is a period in which a replica may have differed from its guest, by the clocks of the guest's owners.
type ReplicaDoubt struct {
	From  time.Time `msgpack:"from"`  // the start of the last verification before, or zero
	Until time.Time `msgpack:"until"` // when a verification found the difference
}

// ReplicaDoubts are those of one guest, in the order of their discovery.
type ReplicaDoubts []ReplicaDoubt

// Cover reports whether what was read from the replica at that time may be damaged.
func (all ReplicaDoubts) Cover(at time.Time) bool {
	return slices.ContainsFunc(all, func(d ReplicaDoubt) bool { return !at.Before(d.From) && !at.After(d.Until) })
}

// ReplicaDoubtRecords returns the records of all guests.
func ReplicaDoubtRecords(db *store.DB) Settings[ReplicaDoubts] {
	return NewSharedSettings[ReplicaDoubts](db, KindReplicaDoubts, func() {})
}

// ReplicaDoubtsOf returns the doubts about a guest's replica.
func ReplicaDoubtsOf(db *store.DB, uuid string) (ReplicaDoubts, error) {
	doubts, err := ReplicaDoubtRecords(db).Get(uuid)
	if doubts == nil {
		return nil, err
	}
	return *doubts, err
}

// AddReplicaDoubt stores a doubt, in place of those that it includes.
func AddReplicaDoubt(db *store.DB, uuid string, doubt ReplicaDoubt) error {
	doubts, err := ReplicaDoubtsOf(db, uuid)
	if err != nil {
		return err
	}

	isIncluded := func(d ReplicaDoubt) bool { return !d.From.Before(doubt.From) && !d.Until.After(doubt.Until) }
	doubts = append(slices.DeleteFunc(doubts, isIncluded), doubt)
	return ReplicaDoubtRecords(db).Set(uuid, &doubts)
}
