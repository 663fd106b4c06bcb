package guest

import (
	"context"
	"time"

	"vmctl/node/operation"
	"vmctl/node/records"
	"vmctl/node/state"
	"vmctl/vm/specs"
)

// releaseTimeout limits the steps of ReleaseReplica that hold the step lock.
const releaseTimeout = 3 * time.Second

// MayReleaseReplica reports whether this node owns an unprotected guest whose own disks have all of its data, as far as its
// state shows, and has not yet told the partner to delete its copy.
func MayReleaseReplica(now state.State) bool {
	record, local := now.Record(), now.LocalState()
	return record.Spec.Protection.Level == specs.ProtectNone && !record.NeedsNoReplica && now.IsOwner() && now.HasLease() && now.Protector() == nil &&
		local.DiskFailure == "" && now.DiskHealth() == state.DiskHealth{} && local.Prepared == 0 && !HasOperationInProgress(now)
}

// ReleaseReplica tells the partner to delete its copy of an unprotected guest. It does nothing while the guest is busy, or while
// one of its disks here cannot be read, because that copy may then be the only one.
func (g *Guest) ReleaseReplica(ctx context.Context) error {
	if g.IsInUse(operation.All) || g.probeDisks(ctx) != "" || !g.TryLockStep() {
		return nil
	}
	defer g.UnlockStep()
	if ctx.Err() != nil || !MayReleaseReplica(g.State()) {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, releaseTimeout)
	defer cancel()
	if err := g.OutdatePeerReplica(ctx, g.host.Core); err != nil { // or it would count as in sync when the protection returns
		return err
	}
	return g.UpdateOwnedRecord(func(r *records.Guest) { r.NeedsNoReplica = true })
}
