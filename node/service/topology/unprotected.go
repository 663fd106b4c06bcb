package topology

import (
	"context"
	"time"

	"vmctl/node/guest"
	"vmctl/node/task"
)

const releaseInterval = time.Second

// releaseReplicas has the partners delete the copies that they advertise of this node's unprotected guests, until ctx is done.
// It needs no stored state, so it also covers a partner that was away when the protection was turned off.
func (s *Service) releaseReplicas(ctx context.Context) {
	task.Every(ctx, releaseInterval, func() {
		for _, g := range s.Guests.ListInvolved() {
			now := g.State()
			if !guest.MayReleaseReplica(now) || !s.Peers.IsReachable(now.Partner()) {
				continue
			}
			info := s.Peers.Info(now.Partner())
			// Release 0.3.0 would also delete disks from which the guest has run there, whatever writes they have.
			if _, hasCopy := info.ReplicaPools[g.ID]; hasCopy && info.KeepsWrites {
				if err := g.ReleaseReplica(ctx); err != nil && ctx.Err() == nil {
					g.Log.Info("cannot release the replica of the unprotected guest; will retry", "error", err)
				}
			}
		}
	})
}
