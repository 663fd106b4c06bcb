package guest

import (
	"context"

	"vmctl/ha"
	"vmctl/node/lease"
	"vmctl/node/state"
	"vmctl/vm"
)

// IsReplicaInSync reports whether the guest is running with a replica that is in sync. It works on
// both the owner and the peer.
func (g *Guest) IsReplicaInSync(ctx context.Context) bool {
	st := g.State()
	if owned := st.IsOwner(); owned || st.Record().Spec.Protection.Level == vm.ProtectNone {
		return owned && st.ReplicationPhase() == state.Synced
	}
	inSync := false
	err := g.host.Core.WithLeaseStateMachine(ctx, func(c *ha.LeaseCore) {
		status := c.Status()
		for _, k := range status.Guests {
			if string(k.Guest) == g.ID {
				inSync = k.ReplicaResumable && !k.Outdated && lease.IsVoterReachable(status, status.PeerLastSeen)
			}
		}
	})
	return err == nil && inSync
}
