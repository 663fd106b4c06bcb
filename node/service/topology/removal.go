package topology

import (
	"context"
	"errors"
	"slices"

	"vmctl/ha"
	"vmctl/ha/seat"
	"vmctl/node/records"
	"vmctl/store"
	"vmctl/vm/wait"
)

// awaitEndOfSeat reports whether no failover can bring a removed guest of a grown cluster back. The lease protocol does not keep
// that guest apart from the next one with its UUID, which has another seat.
func (s *Service) awaitEndOfSeat(ctx context.Context, uuid string) (bool, error) {
	ctx, cancel := context.WithTimeout(ctx, uuidReleaseTimeout)
	defer cancel()
	for {
		hasEnded, err := s.hasSeatEnded(ctx, uuid)
		if ctx.Err() != nil {
			return false, nil
		}
		if hasEnded || err != nil {
			return hasEnded, err
		}
		wait.Sleep(ctx, uuidReleaseTimeout/50)
	}
}

// hasSeatEnded reports whether both hosts of a removed guest know of its removal. The caller must check afterwards that the
// guest is still removed, because they may have answered with its takeover.
func (s *Service) hasSeatEnded(ctx context.Context, uuid string) (bool, error) {
	var row store.Row[records.Guest]
	err := s.db.View(func(tx *store.Tx) (err error) {
		row, err = records.Guests.Get(tx, uuid)
		return err
	})
	if errors.Is(err, store.ErrNotFound) { // a tombstone stays until all nodes know of it
		return true, nil
	}
	if err != nil || !row.Value.Removed {
		return false, err
	}

	hosts := s.Peers.Names()
	if placement := row.Value.Placement; placement != nil {
		pair := []string{placement.Owner, placement.Partner}
		if placement.Owner == s.Node && s.Peers.IsRemoved(placement.Partner) { // nobody is left to undo the removal
			return true, nil
		}
		if slices.Contains(pair, s.Node) {
			id := seat.ID{UUID: uuid, Number: placement.Seat}
			retired, err := s.core.Retired(ctx, []ha.GuestID{id.Guest()})
			return slices.Contains(retired, true), err
		}
		hosts = slices.DeleteFunc(pair, func(host string) bool { return !s.Peers.IsMember(host) })
	}

	isUninformed := func(host string) bool { return s.Peers.SyncIfReachable(ctx, host) != nil }
	return !slices.ContainsFunc(hosts, isUninformed), nil
}
