package replication

import (
	"context"

	"vmctl/node/state"
)

// RevokeFailover ends the link to a partner that must not take over with what it knows. It returns nil once that partner cannot take over.
func (s *replicaLink) RevokeFailover(ctx context.Context, reason error) error {
	now := s.guest.State()
	isSwitchingOver := now.LocalState().SwitchoverEpoch == now.Epoch() && now.Record().Migration != nil
	end := s.endLink.Load()
	if end != nil && !isSwitchingOver {
		(*end)(reason)
	}

	if isSwitchingOver || (now.IsRunning() && now.Record().Migration != nil) { // only the link knows whether the guest is handed over
		return s.guest.Await(ctx, func(now *state.State) bool { return now.IsReplicaOutdatedConfirmed() })
	}
	return s.guest.OutdatePeerReplica(ctx, s.host.Runner.Core)
}
