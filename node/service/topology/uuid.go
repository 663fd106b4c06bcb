package topology

import (
	"context"
	"errors"
	"time"

	"vmctl/ha"
	"vmctl/node/records"
	"vmctl/store"
	"vmctl/vm/wait"
)

// A guest that is recreated after its removal keeps its UUID. Nodes and witnesses that knew the
// removed guest recognize the new one by its higher epoch.

// FirstEpoch returns the epoch with which a new guest begins.
func (s *Service) FirstEpoch(uuid string) (uint64, error) {
	former, _, err := lastRecordedEpoch(s.db, uuid)
	if former = max(former, s.Current().HighestEpochElsewhere(uuid)); former == 0 {
		return 1, err
	}
	return former + 2, err // a failover of the removed guest may have used former+1
}

// uuidReleaseTimeout is how long to wait for the other voters to learn of a guest's
// removal.
const uuidReleaseTimeout = 5 * time.Second

// AwaitUUIDFree reports whether a new guest may use uuid: either no guest has had it, or the other
// voters know that its guest was removed, and this node has deleted its files. It waits
// briefly for a removal to propagate.
func (s *Service) AwaitUUIDFree(ctx context.Context, uuid string) (free bool, err error) {
	if g := s.Guests.Get(uuid); g != nil && !g.State().Removed() {
		return false, nil
	}
	if s.Peers.Members.IsGrown() {
		hasEnded, err := s.awaitEndOfSeat(ctx, uuid)
		if !hasEnded || err != nil {
			return false, err
		}
	}

	free, err = s.isUUIDFree(ctx, uuid)
	ctx, cancel := context.WithTimeout(ctx, uuidReleaseTimeout)
	defer cancel()
	for !free && err == nil {
		if !wait.Sleep(ctx, uuidReleaseTimeout/50) {
			return false, nil
		}
		free, err = s.isUUIDFree(ctx, uuid)
	}
	if err == nil {
		err = s.Guests.WaitForCleanup(ctx, uuid)
	}
	if errors.Is(err, context.DeadlineExceeded) {
		return false, nil
	}
	return free, err
}

// IsUUIDRetiring reports whether uuid belongs to a removed guest and cannot be reused yet.
func (s *Service) IsUUIDRetiring(ctx context.Context, uuid string) (taken bool, err error) {
	if uuid == "" {
		return false, nil
	}
	epoch, alive, err := lastRecordedEpoch(s.db, uuid)
	if err != nil || alive || epoch == 0 {
		return false, err
	}
	free, err := s.AwaitUUIDFree(ctx, uuid)
	return !free, err
}

func (s *Service) isUUIDFree(ctx context.Context, uuid string) (free bool, err error) {
	if _, alive, err := lastRecordedEpoch(s.db, uuid); alive || err != nil {
		return false, err
	}
	free = true
	isAlone := !s.Peers.Members.IsGrown() && s.Peers.IsRemoved(s.Peers.PartnerOf(uuid)) // nobody is left to undo a removal
	err = s.core.WithLeaseStateMachine(ctx, func(core *ha.LeaseCore) {
		for _, g := range core.Status().Guests { // a removed guest is listed until the other voters know
			free = free && (string(g.Guest) != uuid || (g.Gone && isAlone))
		}
	})
	return free, err
}

// lastRecordedEpoch returns the epoch of the guest that has or had uuid, or 0 if there was none.
func lastRecordedEpoch(db *store.DB, uuid string) (epoch uint64, alive bool, err error) {
	err = db.View(func(tx *store.Tx) error {
		row, err := records.Guests.Get(tx, uuid)
		epoch, alive = row.Value.Epoch, err == nil && !row.Value.Removed
		if errors.Is(err, store.ErrNotFound) {
			return nil
		}
		return err
	})
	return epoch, alive, err
}
