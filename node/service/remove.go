package service

import (
	"context"
	"fmt"
	"slices"

	"vmctl/ha"
	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/vm"
	"vmctl/vm/disk"
)

// Remove deletes a guest, its disks and its replica. A running guest is removed only if
// killIfRunning is set.
func (c *GuestCommands) Remove(ctx context.Context, guestName string, killIfRunning bool) error {
	_, err := c.RemoveVM(ctx, guestName, killIfRunning)
	return err
}

// RemoveVM is like Remove, but also reports which files were deleted and which were left.
func (c *GuestCommands) RemoveVM(ctx context.Context, guestName string, killIfRunning bool) (report api.GuestRemovalResult, err error) {
	if killIfRunning {
		if err := (&OrphanedGuestRegistrar{Commands: c}).reclaim(ctx, guestName); err != nil {
			return report, err
		}
	}
	g, err := c.OwnedGuest(guestName)
	if err != nil {
		return report, err
	}
	if partner := c.partnerOf(g.ID); partner != "" && !c.Core.IsReachable(partner) && (!c.Members.IsGrown() || HasConfiguredProtection(g) && !c.Members.IsExpelled(partner)) && !killIfRunning {
		return report, api.Errorf(api.Unreachable, "remove %s: the peer does not answer, so the replica there cannot be removed", guestName).
			WithHint("Wait for the peer, or give --force. Then the replica is removed when the peer is back.")
	}
	g.OpLock.Lock()
	defer g.OpLock.Unlock()
	if err := c.refuseHoldingUserDisks(g); err != nil {
		return report, err
	}
	g.Primary.Relocator.CancelBackgroundRelocation()
	if err := g.KeepRemovedDisks(ctx); err != nil {
		return report, prefixed("remove "+g.Name(), err)
	}
	if err := c.stopForRemoval(ctx, g, killIfRunning); err != nil {
		return report, err
	}
	if err := c.claimSharedDisksForRemoval(ctx, g, killIfRunning); err != nil {
		return report, err
	}
	if err := c.rememberName(g.Spec()); err != nil {
		return report, err
	}
	deleted, left := c.peerRemovalFiles(g)
	err = g.RequestFromLeaseCore(ctx, func(id uint64, guest ha.GuestID) ha.Event { return ha.RemoveGuest{ID: id, Guest: guest} })
	if err != nil && api.AsError(err).Code != api.NotFound { // NotFound means that an earlier attempt removed the lease record
		return report, err
	}
	if err := g.Remove(); err != nil {
		return report, err
	}
	select {
	case <-g.CleanupDone():
	case <-ctx.Done():
		return report, ctx.Err()
	}
	// The user's next command may go to the peer, and reuse the guest's devices. A failed sync is repeated in the background.
	informed := c.SyncWithPeers(ctx)
	for i, file := range deleted {
		if !slices.Contains(informed, file.Node) {
			deleted[i].What += ", as soon as that node is back"
		}
	}
	text := g.Name() + " and its disks removed"
	if report = g.RemovalReport(); len(report.Left) > 0 {
		text = g.Name() + " removed, but not all of its disks"
	}
	c.Journal.Record(events.Info, "guest-removed", g.Name(), text)
	return api.GuestRemovalResult{Deleted: slices.Concat(report.Deleted, deleted), Left: slices.Concat(report.Left, left)}, nil
}

// peerRemovalFiles lists the files that the peer deletes, and those it leaves, when it learns of
// the guest's removal.
func (c *GuestCommands) peerRemovalFiles(g *guest.Guest) (deleted, left []api.RemovedGuestFile) {
	peer := c.partnerOf(g.ID)
	if peer == "" {
		return nil, nil
	}
	now := g.State()
	if spec := now.Record().Spec; spec.Protection.Level != vm.ProtectNone && (len(spec.LocalDisks()) > 0 || !spec.HasSharedDisks()) {
		deleted = append(deleted, api.RemovedGuestFile{Node: peer, What: "the replica"})
		info, _ := c.RecordSyncer.PeerInfo(peer)
		for _, d := range spec.LocalDisks() {
			if name := c.replicaPool(g, d.Name); name != "" {
				if status, _ := info.Pools.Find(name); status.Problem != "" {
					left = append(left, api.RemovedGuestFile{Node: peer, What: fmt.Sprintf("the replica of disk %s, until pool %s is back", d.Name, name)})
				}
			}
		}
	}
	for node, diverged := range c.divergedOnPeers(g) {
		for _, k := range diverged {
			deleted = append(deleted, api.RemovedGuestFile{Node: node, Path: k.Path, What: fmt.Sprintf("diverged disks of epoch %d", k.Epoch)})
		}
	}
	for _, d := range now.Record().Spec.Disks {
		if _, here := now.LocalState().UserSuppliedDiskFile(d.Name); d.Path != "" && !here && g.DiskFile(d).Path != d.Path {
			node := peer
			if !disk.IsMissing(d.Path) { // this node cannot tell which node has the user's file
				node = c.Node + " or " + peer
			}
			left = append(left, api.RemovedGuestFile{Node: node, Path: d.Path, What: "your file of disk " + d.Name + ", which may be outdated"})
		}
	}
	return deleted, left
}

// stopForRemoval ensures that a guest is not running and will not be started. If the guest is
// running, stopForRemoval kills it if force is set, and fails otherwise. A QEMU that this agent has
// not adopted yet, such as a frozen one, exits when its files are removed.
func (c *GuestCommands) stopForRemoval(ctx context.Context, g *guest.Guest, force bool) error {
	if g.Primary.CancelBackgroundResync(); !force {
		if err := refuseIfMigratingOffline("remove", g); err != nil {
			return err
		}
		m, err := g.WaitForStart(ctx)
		if err != nil {
			return err
		}
		if m != nil {
			return api.Errorf(api.Conflict, "remove %s: it is running", g.Name()).WithHint("First stop it with `vmctl vm stop %s`, or give --force.", g.Name())
		}
	}
	if now := g.State(); !now.CheckedForLeftoverQEMU() || !now.IsRunning() && !now.MayBeStarting() && !now.ShouldRun() {
		return nil
	}
	return specError(c.kill(ctx, g, 0))
}
