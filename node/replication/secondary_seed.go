package replication

import (
	"context"
	"sync"
	"time"

	"vmctl/ha"
	"vmctl/node/model"
	"vmctl/node/records"
	"vmctl/node/replication/checkpoint"
	"vmctl/node/state"
)

// seedRetention is how long an unused seed stays, so that a repeated migration need not copy it again.
const seedRetention = 10 * time.Minute

// seedActivity tracks the connections that write a seed, or the boot files that precede it.
type seedActivity struct {
	mu      sync.Mutex
	streams int
	endedAt time.Time
}

func (a *seedActivity) begin() (end func()) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.streams++
	return func() {
		a.mu.Lock()
		defer a.mu.Unlock()
		a.streams, a.endedAt = a.streams-1, time.Now()
	}
}

func (a *seedActivity) isRecent() bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.streams > 0 || time.Since(a.endedAt) < seedRetention
}

// prepareSeed opens the copy that the owner fills before this node joins the guest's pair.
func (s *Secondary) prepareSeed(ctx context.Context, from ha.NodeID, request records.OpenReplicaRequest) (*checkpoint.Replica, error) {
	s.Shared.recallDelegations(ctx)
	s.replicaMu.Lock()
	defer s.replicaMu.Unlock()
	now := s.guest.State()
	switch placement := now.Record().Placement; {
	case now.Owner() != from || now.Epoch() != request.Epoch || placement == nil || placement.Seat+1 != request.Seat:
		return nil, refuse(model.Conflict, "this node does not know %s as the owner at epoch %d", from, request.Epoch)
	case !now.IsUnseated() || now.IsRunning() || request.Grow:
		return nil, refuse(model.Conflict, "this node is still in the guest's pair")
	case s.unmountedDisk() != "":
		return nil, refuse(model.Conflict, "%s", s.unmountedDisk())
	}
	return s.reconcile(ctx, request)
}

// hasAbandonedSeed reports whether the local files are a seed that its owner has not used.
func (s *Secondary) hasAbandonedSeed(now state.State) bool {
	return now.LocalState().Seed && !s.seeding.isRecent()
}

// isAwaitingSeed reports whether the owner has sent the boot files of a seed, but no disks yet.
func (s *Secondary) isAwaitingSeed(now state.State) bool {
	return !now.LocalState().HasDisks() && s.seeding.isRecent()
}
