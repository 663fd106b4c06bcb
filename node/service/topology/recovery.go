package topology

import (
	"context"

	"vmctl/node/guest"
	"vmctl/node/operation"
)

// AddRecoverers says how the interrupted move of a replica ends.
func AddRecoverers(r guest.Recoverers) {
	guest.Register(r, operation.MoveReplica, guest.Recoverer[operation.MoveParams]{Recover: recoverReplicaMove})
}

// recoverReplicaMove repairs the lease record, which has no level between two seats. The commit point is the change of seat.
// If an undone move is still due, the placer begins another, which uses what has been copied.
func recoverReplicaMove(ctx context.Context, g *guest.Guest, op operation.Stored[operation.MoveParams]) (isCompleted bool, _ error) {
	err := g.StepInBackground(ctx, func() error {
		isCompleted = op.Params.Destination == g.State().Partner() || op.Params.Destination == g.NodeName()
		return g.Lease.RepairLeaseRecord(ctx)
	})
	return isCompleted, err
}
