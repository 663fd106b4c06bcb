package membership

import (
	"context"
	"math"
	"slices"
	"time"

	"vmctl/node/api"
	"vmctl/node/service"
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
			if prunedAt = time.Now(); len(s.Peers.NotAnswering(ctx)) == 0 {
				err = s.registry.PruneGuests(ctx)
			}
		}
		if hadMoved = hasMoved && !hadMoved; err != nil {
			s.Log.Info("cannot maintain etcd; will retry", "error", err)
		}
	})
}

// memberAbsence returns for how long a host counts as lost to etcd. Its member waits for it no longer than its replicas do.
func memberAbsence(base service.Base) func(node string) time.Duration {
	return func(node string) time.Duration {
		absence := base.Peers.Absence(node)
		if absence == 0 {
			return 0
		}

		isAllPlanned := base.Self.IsDown() || base.Guests.PlacementHold() != "" // the site shuts down, or is being upgraded
		wasShutDown := base.Peers.Monitor.MemberState(node) == api.MemberDown && !isAllPlanned
		if wasShutDown || base.Peers.Monitor.DrainsReplicas(node) {
			return math.MaxInt64
		}
		return absence
	}
}
