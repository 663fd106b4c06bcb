package topology

import (
	"context"
	"fmt"
	"time"

	"vmctl/node/guest"
	"vmctl/node/operation"
	"vmctl/node/records"
	"vmctl/node/state"
	"vmctl/vm/specs"
)

// needsSeed reports whether a guest's disks should be copied to its next partner before the change of
// pair. That keeps the present replica usable for the duration of the copy. A running guest whose
// replica is out of sync has nothing to lose, and neither has a new guest whose first copy has not begun.
func needsSeed(now state.State) bool {
	spec := now.Record().Spec
	return spec.Protection.Level != specs.ProtectNone && len(spec.LocalDisks()) > 0 &&
		(now.IsRunning() && now.ReplicationPhase() == state.Synced || now.IsStoppedAndIdle() && (isSettled(now) || now.LocalState().Epoch != 0))
}

// resyncStoppedGuest resyncs a stopped guest's replica. It gives way to any command for the guest.
func resyncStoppedGuest(ctx context.Context, g *guest.Guest) error {
	var resync func() error
	_ = g.Step(func() error {
		if isAtRest(g.State()) && !g.Activity().Uses(operation.Disks) {
			resync = g.Replica.BeginBackgroundResync(ctx, func() error { return markSettled(g) })
		}
		return nil
	})
	if resync == nil {
		return nil
	}
	if err := resync(); err != nil {
		return fmt.Errorf("complete its replica on node %s: %w", g.State().Partner(), err)
	}
	return nil
}

// isAtRest reports whether this node owns a stopped, protected guest whose disks can be the source of a resync.
func isAtRest(now state.State) bool {
	return now.HasLease() && now.IsStoppedAndIdle() && !now.HandlingExit() && now.Record().Spec.Protection.Level != specs.ProtectNone &&
		now.LocalState().DiskFailure == "" && now.PendingRestore() == nil
}

// rebootAllowance is how long a host of a pair may be away before it counts as lost. A grown cluster has a setting for that.
const rebootAllowance = 5 * time.Minute

// IsOverdue reports whether a node has been unreachable for longer than a reboot takes.
func (s *Service) IsOverdue(node string) bool {
	if roster := s.Peers.Members.Roster(); roster.IsActive() {
		return s.Peers.Absence(node) > roster.ReprotectAfter
	}
	return s.Peers.Absence(node) > rebootAllowance
}

// isDueToSettle reports whether the guest's replica has become complete, or is not needed.
func isDueToSettle(now state.State) bool {
	return now.IsOwner() && !isSettled(now) && now.Record().Migration == nil &&
		(now.ReplicationPhase() == state.Synced || now.Record().Spec.Protection.Level == specs.ProtectNone)
}

// markSettled tells the other nodes that the guest's former replica may be deleted.
func markSettled(g *guest.Guest) error {
	if now := g.State(); now.Record().Placement == nil || isSettled(now) {
		return nil
	}
	return g.UpdateRecord(func(r *records.Guest) {
		if r.Placement != nil {
			placement := *r.Placement
			placement.Settled, r.Placement = true, &placement
		}
	})
}
