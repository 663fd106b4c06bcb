package replication

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"vmctl/node/model"
	"vmctl/node/state"
	"vmctl/vm/specs"
)

// detachedDirectory says that the pool of the guest's own directory is detached, or returns "".
func (s *Secondary) detachedDirectory() string {
	if !s.host.Pools.IsDetached(specs.LocalPool) {
		return ""
	}
	return fmt.Sprintf("pool %s is detached on node %s", specs.LocalPool, s.guest.NodeName())
}

// detachedDisk describes a detached pool that the replica needs, or returns "".
func (s *Secondary) detachedDisk() string {
	if detached := s.detachedDirectory(); detached != "" {
		return detached
	}

	local := s.guest.State().LocalState()
	for _, d := range slices.Concat(local.Relocated, local.FormerLocations) {
		if name := s.host.Pools.Of(d.Path); s.host.Pools.IsDetached(name) {
			return fmt.Sprintf("disk %s: pool %s is detached on node %s", d.Name, name, s.guest.NodeName())
		}
	}
	return ""
}

// ReleaseDetached closes a replica in a detached pool, as the end of the agent would, and waits for the end of its standby.
// The owner then continues without the replica.
func (s *Secondary) ReleaseDetached(ctx context.Context) error {
	s.replicaMu.Lock()
	now := s.guest.State()
	releases := s.detachedDisk() != "" && !now.IsOwner() // a failover keeps the replica that it is promoting
	if releases {
		s.closeLocked()
	}
	s.replicaMu.Unlock()
	if !releases {
		return nil
	}

	s.RecheckHostPrerequisites()
	return s.guest.Await(ctx, func(now *state.State) bool {
		return now.StandbyStatus().State != model.StandbyReady && now.StandbyStatus().State != model.StandbyStarting
	})
}

// FollowAttach opens the replica once its pool is back. If the storage is new, that finds the replica damaged, and the owner rebuilds it.
func (s *Secondary) FollowAttach(ctx context.Context) {
	if now := s.guest.State(); now.IsOwner() {
		return
	}

	_, err := s.open(ctx)
	if err != nil && !errors.Is(err, errNoReplica) {
		s.guest.Log.Info("cannot open the replica in its attached pool; its owner will ask again", "reason", err)
	}
	s.RecheckHostPrerequisites()
}
