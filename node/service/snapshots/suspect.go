package snapshots

import (
	"context"
	"slices"

	"vmctl/node/records"
	"vmctl/snapshot"
)

// IsSuspect reports whether a snapshot was read from a replica that may have differed from its guest at that time.
func IsSuspect(snap snapshot.Record, doubts records.ReplicaDoubts) bool {
	return snap.Replica && doubts.Cover(snap.Time)
}

// suspectIDs returns a guest's suspect snapshots. No snapshot may be based on them, because it would keep their damage
// wherever the repair of the replica has had nothing to write.
func (s *Service) suspectIDs(ctx context.Context, store *snapshot.Store, guestID string) (ids []string, _ error) {
	doubts, err := records.ReplicaDoubtsOf(s.db, guestID)
	if err != nil || len(doubts) == 0 {
		return nil, err
	}

	list, err := store.ListOfGuest(ctx, guestID)
	for _, snap := range list {
		if IsSuspect(snap.Record, doubts) {
			ids = append(ids, snap.ID)
		}
	}
	return ids, err
}

func without(ids, unwanted []string) []string {
	return slices.DeleteFunc(slices.Clone(ids), func(id string) bool { return slices.Contains(unwanted, id) })
}
