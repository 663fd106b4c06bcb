package service

import (
	"cmp"
	"context"
	"fmt"

	"vmctl/node/api"
	"vmctl/node/guest"
	"vmctl/node/records"
	"vmctl/node/replication/mirror"
	"vmctl/node/state"
	"vmctl/node/task"
	"vmctl/vm"
)

// needsSeed reports whether a guest's disks should be copied to its next partner before the change of
// pair. That keeps the present replica usable for the duration of the copy. A running guest whose
// replica is out of sync has nothing to lose, and neither has a guest that has never run.
func needsSeed(now state.State) bool {
	spec := now.Record().Spec
	return spec.Protection.Level != vm.ProtectNone && len(spec.LocalDisks()) > 0 &&
		(now.IsRunning() && now.ReplicationPhase() == state.Synced || now.IsStoppedAndIdle() && (isSettled(now) || now.LocalState().Epoch != 0))
}

// isCatchingUp reports whether a guest's replica has been complete before, and is being resynced. A
// planned move waits for that, because it can then keep the guest protected.
func (c *GuestCommands) isCatchingUp(now state.State) bool {
	return now.Record().Spec.Protection.Level != vm.ProtectNone && now.IsRunning() && isSettled(now) &&
		now.ReplicationPhase() != state.Synced && now.ResyncFailure() == "" && c.Core.IsReachable(now.Partner())
}

// requestPartner acts on a new replica_on. The Placer moves a replica that needs a seed. The caller must
// hold the guest's OpLock.
func (c *GuestCommands) requestPartner(ctx context.Context, g *guest.Guest, node string, force bool) (warnings []string) {
	if c.forcedPartners.Delete(g.ID); force {
		c.forcedPartners.Store(g.ID, node)
	}
	now, spec := g.State(), g.Spec()
	if now.Partner() != node && (needsSeed(now) || c.isCatchingUp(now)) {
		return []string{fmt.Sprintf("the disks of %s are copied to node %s in the background; at the end, the guest is unprotected %s", spec.Name, node, unprotectedUntil(spec, true))}
	}
	changed, err := c.changePartner(ctx, g, c.requestFor(ctx, g, node), "its spec has replica_on "+node)
	if err != nil {
		return []string{fmt.Sprintf("the replica moves to node %s later: %s", node, api.AsError(err).Message)}
	} else if changed && spec.Protection.Level != vm.ProtectNone {
		return []string{fmt.Sprintf("%s is unprotected until its new replica on node %s is in sync", spec.Name, node)}
	}
	return nil
}

// seedPartner copies a guest's disks to a node. The caller must not hold the guest's OpLock, because
// that can take hours.
func (c *GuestCommands) seedPartner(ctx context.Context, g *guest.Guest, node string, bandwidth int64, progress func(mirror.State)) error {
	if problem, _ := c.Registry.Health(); problem != "" { // the change of pair would fail afterwards
		return api.Errorf(api.Unreachable, "%s", problem)
	}
	if err := cmp.Or(c.checkDisksTrusted(g.State()), c.CheckGuestNotBusy(ctx, g, "move the replica of")); err != nil {
		return err
	}
	for ; ctx.Err() == nil; task.Sleep(ctx, placementRetryDelay) {
		if err := g.Primary.SeedReplica(ctx, node, bandwidth, progress); err != nil {
			return fmt.Errorf("copy its disks to node %s: %w", node, err)
		}
		if refuseIfDisksBusy("move the replica of", g) == nil { // otherwise keep the seed fresh until the backup or snapshot has ended
			return nil
		}
	}
	return context.Cause(ctx)
}

// afterSeed returns the request for the node that has a seed, and thus needs no further disk space.
func (r placementRequest) afterSeed(node string) placementRequest {
	r.only, r.diskBytes, r.isSeeded = node, nil, true
	return r
}

// moveReplica seeds a node and makes it the guest's partner. A running guest then resyncs by itself.
func (c *GuestCommands) moveReplica(ctx context.Context, g *guest.Guest, node, cause string) error {
	if err := c.seedPartner(ctx, g, node, 0, func(mirror.State) {}); err != nil {
		return err
	}
	g.OpLock.Lock()
	_, err := c.changePartner(ctx, g, c.requestFor(ctx, g, node).afterSeed(node), cause)
	if g.OpLock.Unlock(); err != nil {
		return err
	}
	return c.completeStoppedReplica(ctx, g)
}

// hasIncompleteReplica reports whether a stopped guest has data, but no complete replica on its partner yet.
func hasIncompleteReplica(now state.State) bool {
	return now.IsOwner() && now.IsStoppedAndIdle() && needsSeed(now) && !isSettled(now) && now.LocalState().DiskFailure == "" && now.PendingRestore() == nil
}

// completeStoppedReplica resyncs such a guest's replica. It gives way to any command for the guest.
func (c *GuestCommands) completeStoppedReplica(ctx context.Context, g *guest.Guest) error {
	var resync func() error
	g.OpLock.Lock()
	core, err := c.Core.GuestStatus(ctx, g.ID)
	switch {
	case err != nil || len(core.Guests) == 0 || !hasIncompleteReplica(g.State()) || g.Primary.Relocator.AreDisksReserved():
	case !core.Guests[0].Outdated: // only the record is behind, as after `cluster grow`
		err = markSettled(g)
	default:
		resync = g.Primary.BeginBackgroundResync(ctx, func() error { return markSettled(g) })
	}
	if g.OpLock.Unlock(); resync == nil {
		return err
	}
	if err := resync(); err != nil {
		return fmt.Errorf("complete its replica on node %s: %w", g.State().Partner(), err)
	}
	return nil
}

// checkDisksTrusted fails if the guest's replica may have writes that its own disks have lost.
func (c *GuestCommands) checkDisksTrusted(now state.State) error {
	if failure := now.LocalState().DiskFailure; failure != "" && !c.Members.IsExpelled(now.Partner()) {
		return api.Errorf(api.Conflict, "its replica stays on node %s, because a disk has failed here: %s", now.Partner(), failure)
	}
	return nil
}

// isDueToSettle reports whether the guest's replica has become complete, or is not needed.
func isDueToSettle(now state.State) bool {
	return now.IsOwner() && !isSettled(now) && now.Record().Migration == nil && (now.ReplicationPhase() == state.Synced || now.Record().Spec.Protection.Level == vm.ProtectNone)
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

// unprotectedUntil says when a guest is protected again after a change of pair.
func unprotectedUntil(spec vm.Spec, isSeeded bool) string {
	switch {
	case !isSeeded:
		return "until its new replica is in sync"
	case spec.Protection.ResumesOnFailover():
		return "until its last disk writes are copied, and a failover boots it until its memory is copied too"
	}
	return "until its last disk writes are copied"
}
