package guest

import (
	"context"
	"errors"
	"fmt"
	"time"

	"vmctl/node/operation"
	"vmctl/node/records"
	"vmctl/node/state"
	"vmctl/vm/specs"
)

// releaseTimeout limits the steps of ReleaseReplica that hold the step lock.
const releaseTimeout = 3 * time.Second

// ErrDiskNotIntact means that the owner's disk may lack data that the replica has.
var ErrDiskNotIntact = errors.New("the replica may be the only intact copy")

// MayReleaseReplica reports whether this node owns an unprotected guest whose own disks have all of its data, as far as its
// state shows, and has not yet told the partner to delete its copy.
func MayReleaseReplica(now state.State) bool {
	record, local := now.Record(), now.LocalState()
	return record.Spec.Protection.Level == specs.ProtectNone && !record.NeedsNoReplica && now.IsOwner() && now.HasLease() && now.Protector() == nil &&
		local.DiskFailure == "" && now.DiskHealth() == state.DiskHealth{} && local.Prepared == 0 && now.IsSteady()
}

// ReleaseReplica tells the partner to delete its copy of an unprotected guest. It does nothing while the guest is busy, and
// fails while one of its disks here is not intact, because that copy may then be the only one.
func (rk *ReplicaKeeper) ReleaseReplica(ctx context.Context) error {
	g := rk.guest
	if rk.operations.activity().Uses(operation.All) {
		return nil
	}
	for _, d := range g.Spec().LocalDisks() {
		if err := rk.images.checkIntact(ctx, d); err != nil {
			return fmt.Errorf("%w: disk %s: %w", ErrDiskNotIntact, d.Name, err)
		}
	}
	if !rk.steps.TryLock() {
		return nil
	}
	defer rk.steps.Unlock()
	if ctx.Err() != nil || !MayReleaseReplica(g.State()) {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, releaseTimeout)
	defer cancel()
	if err := rk.lease.outdateReplica(ctx); err != nil { // or it would count as in sync when the protection returns
		return err
	}
	return g.UpdateOwnedRecord(func(r *records.Guest) { r.NeedsNoReplica = true })
}
