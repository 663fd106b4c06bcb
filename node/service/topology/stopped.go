package topology

import (
	"context"
	"fmt"

	"vmctl/node/guest"
	"vmctl/node/operation"
	"vmctl/node/records"
	"vmctl/node/state"
	"vmctl/vm/specs"
)

// needsSeed reports whether a guest's disks should be copied to its next partner before the change of
// pair. That keeps the present replica usable for the duration of the copy. A running guest whose
// replica is out of sync has nothing to lose, and neither has a guest that has never run.
func needsSeed(now state.State) bool {
	spec := now.Record().Spec
	return spec.Protection.Level != specs.ProtectNone && len(spec.LocalDisks()) > 0 &&
		(now.IsRunning() && now.ReplicationPhase() == state.Synced || now.IsStoppedAndIdle() && (isSettled(now) || now.LocalState().Epoch != 0))
}

// hasIncompleteReplica reports whether a stopped guest has data, but no complete replica on its partner yet.
func hasIncompleteReplica(now state.State) bool {
	return now.IsOwner() && now.IsStoppedAndIdle() && needsSeed(now) && !isSettled(now) && now.LocalState().DiskFailure == "" && now.PendingRestore() == nil
}

// completeStoppedReplica resyncs such a guest's replica. It gives way to any command for the guest.
func (t *grown) completeStoppedReplica(ctx context.Context, g *guest.Guest) error {
	var resync func() error
	g.BeginOperation()
	core, err := t.core.GuestStatus(ctx, g.ID)
	switch {
	case err != nil || len(core.Guests) == 0 || !hasIncompleteReplica(g.State()) || g.IsInUse(operation.Disks):
	case !core.Guests[0].Outdated: // only the record is behind, as after `cluster grow`
		err = markSettled(g)
	default:
		resync = g.BeginBackgroundResync(ctx, func() error { return markSettled(g) })
	}
	if g.EndOperation(); resync == nil {
		return err
	}
	if err := resync(); err != nil {
		return fmt.Errorf("complete its replica on node %s: %w", g.State().Partner(), err)
	}
	return nil
}

// isDueToSettle reports whether the guest's replica has become complete, or is not needed.
func isDueToSettle(now state.State) bool {
	return now.IsOwner() && !isSettled(now) && now.Record().Migration == nil &&
		(now.ReplicationPhase() == state.Synced || now.Record().Spec.Protection.Level == specs.ProtectNone)
}

// markSettled tells the other nodes that the guest's former replica may be deleted.
func markSettled(g *guest.Guest) error {
	return g.UpdateRecord(func(r *records.Guest) {
		if r.Placement != nil {
			placement := *r.Placement
			placement.Settled, r.Placement = true, &placement
		}
	})
}
