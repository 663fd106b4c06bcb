package guest

import (
	"context"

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
	if p := st.Record().Placement; st.IsUnseated() { // only the guest's pair knows more
		return p != nil && p.Settled
	}
	status, err := g.host.Core.GuestStatus(ctx, g.ID)
	return err == nil && len(status.Guests) > 0 && status.Guests[0].ReplicaResumable && !status.Guests[0].Outdated && lease.IsVoterReachable(status, status.PeerLastSeen)
}
