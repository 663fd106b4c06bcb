package guest

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"vmctl/node/model"
	"vmctl/node/operation"
	"vmctl/node/replication/mirror"
	"vmctl/node/state"
	"vmctl/vm/specs"
)

// ReplicaKeeper completes, outdates or releases the partner's copy of a guest that this node owns, outside its replication.
type ReplicaKeeper struct {
	guest      *state.Guest
	steps      *stepLock
	operations *Operations
	lease      leaseClient
	images     intactnessChecker
	primary    replicator
	peers      recordSyncer
}

// intactnessChecker is what a ReplicaKeeper needs of *Images.
type intactnessChecker interface {
	damageFinder
	checkIntact(ctx context.Context, d specs.Disk) error
}

// replicator is what a ReplicaKeeper needs of *replication.Primary.
type replicator interface {
	ReplicaNode() string
	RevokeFailover(ctx context.Context, reason error) error
	ResyncStoppedGuest(ctx context.Context, progress func(mirror.State)) error
}

// CompleteReplica makes sure that the partner could boot the guest with all of its writes, even after a power cut. The guest must
// be off, and unable to start.
func (rk *ReplicaKeeper) CompleteReplica(ctx context.Context) error {
	g := rk.guest
	rk.operations.CancelBackgroundWork()
	rk.steps.Lock()
	defer rk.steps.Unlock()

	now := g.State()
	switch {
	case now.PendingFailover() != nil || now.PendingRestore() != nil:
		return errors.New("a failover or a restore is not complete")
	case now.LocalState().DiskFailure != "":
		return errors.New("a disk has failed on this node")
	case !rk.peers.IsReachable(rk.primary.ReplicaNode()):
		return fmt.Errorf("%s does not answer", g.DescribePartner())
	}

	if rk.lease.isReplicaEligible(ctx) && !now.ShouldRun() {
		return nil
	}

	return rk.operations.do(ctx, Command{Kind: operation.Resync}, func(ctx context.Context, _ *Operation) error {
		err := rk.images.RefuseIfDamaged(ctx, "copy", g.Spec().LocalDisks())
		if err != nil {
			return err
		}

		// A replica that is in sync stays so, and is only flushed and relieved of its checkpoint.
		return rk.primary.ResyncStoppedGuest(ctx, func(mirror.State) {})
	})
}

// BeginBackgroundResync blocks starts of a stopped guest, and returns a function that resyncs its replica and
// then lifts the block. That function calls onSynced before it does so. It is nil if the guest is not stopped, or is busy.
// It must be called within a step, and that function outside.
func (rk *ReplicaKeeper) BeginBackgroundResync(ctx context.Context, onSynced func() error) (run func() error) {
	return rk.operations.BeginOfflineWork(ctx, operation.Resync, func(ctx context.Context) error {
		if err := rk.images.RefuseIfDamaged(ctx, "copy", rk.guest.Spec().LocalDisks()); err != nil {
			return err
		}
		if err := rk.primary.ResyncStoppedGuest(ctx, func(mirror.State) {}); err != nil {
			return cmp.Or(ctx.Err(), err)
		}
		return onSynced()
	})
}

var errPartnerUninformed = errors.New("the partner has missed a change of the guest")

// InformOrOutdatePartner returns nil once the partner has this node's records, or cannot take over until it has them.
func (rk *ReplicaKeeper) InformOrOutdatePartner(ctx context.Context) error {
	if rk.informPartner(ctx) {
		return nil
	}
	return rk.outdatePartner(ctx)
}

// confirmChange is like InformOrOutdatePartner, but fails where an outdated replica would cost more than the change is worth.
func (rk *ReplicaKeeper) confirmChange(ctx context.Context) error {
	g := rk.guest
	if rk.peers.IsReachable(g.State().Partner()) && rk.informPartner(ctx) {
		return nil
	}

	now := g.State()
	hasBadDisk := now.LocalState().DiskFailure != "" || now.DiskHealth().Failure != "" || now.KnownDamage() != ""
	switch {
	case hasBadDisk && !now.IsReplicaOutdatedConfirmed():
		return fmt.Errorf("%s does not answer, and may have the only intact disks", g.DescribePartner())
	case !now.ShouldRun() && rk.lease.fencesPartner(ctx):
		return fmt.Errorf("%s does not answer, and is not fenced for a stopped guest", g.DescribePartner())
	}
	return rk.outdatePartner(ctx)
}

// outdatePartner also ends the link to the replica, because the next one begins with the records.
func (rk *ReplicaKeeper) outdatePartner(ctx context.Context) error {
	g := rk.guest
	ctx, cancel := context.WithTimeout(ctx, 2*settleTimeout)
	defer cancel()

	err := rk.primary.RevokeFailover(ctx, errPartnerUninformed)
	if errors.Is(err, context.DeadlineExceeded) {
		return fmt.Errorf("%s that the replica of %s is outdated", nobodyConfirms(g), g.Name())
	}
	return err
}

func (rk *ReplicaKeeper) informPartner(ctx context.Context) (isInformed bool) {
	ctx, cancel := context.WithTimeout(ctx, settleTimeout)
	defer cancel()

	partner := rk.guest.State().Partner()
	return partner != "" && rk.peers.SyncWith(ctx, partner) == nil
}

// MakeFinal returns nil once no failover can undo the stored state of an operation.
func (rk *ReplicaKeeper) MakeFinal(ctx context.Context, op operation.Header) error {
	g := rk.guest
	if err := rk.InformOrOutdatePartner(ctx); err != nil {
		return err
	}
	if stored, _ := g.OwnedOperations().Find(op.Is); stored.Committed != op.Committed || !hasLease(g) {
		return model.Errorf(model.Unreachable, "%s that this node still owns %s", nobodyConfirms(g), g.Name())
	}
	return nil
}
