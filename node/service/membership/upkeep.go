package membership

import (
	"context"
	"slices"
	"time"

	"vmctl/node/api"
	"vmctl/node/task"
)

const (
	moveCheckInterval = 3 * time.Second
	pruneInterval     = time.Minute
)

// MaintainEtcd moves etcd to the hosts' new addresses, and deletes the entries of removed guests, until ctx is done. The node
// with the lowest name does both, while all nodes answer.
func (s *Service) MaintainEtcd(ctx context.Context) {
	members := s.Peers.Members
	members.AwaitRoster(ctx)
	addrOf := func(node string) string {
		if node == s.Node {
			return members.OwnDialableAddr()
		}
		return members.AddrOf(node)
	}
	hadMoved, prunedAt := false, time.Now()
	task.Every(ctx, moveCheckInterval, func() {
		if !members.IsGrown() || slices.ContainsFunc(s.Peers.Names(), func(node string) bool { return node < s.Node || !s.Peers.IsReachable(node) }) {
			hadMoved = false
			return
		}
		hasMoved := s.registry.HasMovedMember(ctx, addrOf)
		var err error
		if hasMoved && hadMoved { // a member that is just starting does not answer either
			_, err = s.Rebuild(ctx, api.RebuildOptions{})
		} else if time.Since(prunedAt) > pruneInterval {
			if prunedAt = time.Now(); len(s.Peers.NotKnownToBeCurrent(ctx)) == 0 {
				err = s.registry.PruneGuests(ctx)
			}
		}
		if hadMoved = hasMoved && !hadMoved; err != nil {
			s.Log.Info("cannot maintain etcd; will retry", "error", err)
		}
	})
}
