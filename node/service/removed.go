package service

import (
	"context"
	"fmt"
	"slices"

	"vmctl/node/guest"
	"vmctl/node/records"
	"vmctl/store"
)

// HasRemovedOwner reports whether a guest belongs to another node, whose host was removed.
func (b *Base) HasRemovedOwner(g *guest.Guest) bool {
	return !g.IsOwner() && b.Peers.IsRemoved(g.OwnerName())
}

// OtherNodeWithReplica returns the other member that might promote a guest whose owner was removed, or "". Only that node knows for sure.
func (b *Base) OtherNodeWithReplica(g *guest.Guest) string {
	placement := g.State().Record().Placement
	if placement == nil || !g.HasConfiguredProtection() {
		return ""
	}
	for _, node := range []string{placement.Partner, placement.Owner} { // a failover swaps their roles
		if node != b.Node && b.Peers.IsMember(node) && !b.Peers.IsRemoved(node) {
			return node
		}
	}
	return ""
}

// AdviseRecovery names the commands that bring back a guest whose owner was removed.
func (b *Base) AdviseRecovery(g *guest.Guest) string {
	name := g.Name()
	if b.Guests.CheckPromotable(g) == nil {
		return b.advisePromotion(b.PromoteCommandFor(context.Background(), g))
	}

	node := b.OtherNodeWithReplica(g)
	if node != "" && !b.Guests.IsSettled(g) && b.Peers.IsReachable(node) {
		return fmt.Sprintf("Its replica on node %s may be incomplete. `vmctl --node %[1]s ha why %s` says how to continue.", node, name)
	}
	if node != "" {
		return b.advisePromotion(b.PromoteCommandOn(node, g))
	}

	removal := removalCommands(g)
	if g.State().LocalState().HasDisks() {
		return fmt.Sprintf("This node has an incomplete or outdated copy of its disks, which cannot be promoted. Save that copy if you need it "+
			"(by default it is in %s), because removing the guest with %s deletes it. %s",
			g.Layout.DisksDir(), removal, b.adviseRestore(g))
	}
	return fmt.Sprintf("It has no replica. Remove it with %s. %s", removal, b.adviseRestore(g))
}

// AdviseRecoveryOfDisowned names the commands that bring back a guest without a replica, which its owner's present host does not know
// as its own.
func (b *Base) AdviseRecoveryOfDisowned(g *guest.Guest, owner string) string {
	return fmt.Sprintf("If `vmctl --node %s vm register` lists its files, register them. Otherwise remove it with %s. %s",
		owner, removalCommands(g), b.adviseRestore(g))
}

// adviseRestore names the restore of a removed guest, unless the catalog has no backup of it.
func (b *Base) adviseRestore(g *guest.Guest) string {
	var hasBackup bool
	err := b.DB.View(func(tx *store.Tx) error {
		rows, err := records.Backups.List(tx, records.BackupStatusKey(g.ID, ""))
		for _, row := range rows {
			hasBackup = hasBackup || (!row.Value.Removed && !row.Value.Guest.Last.IsZero())
		}
		return err
	})
	if err == nil && !hasBackup {
		return "This node knows of no backup of it."
	}
	return fmt.Sprintf("`vmctl backup restore %s` then restores its backup.", g.Name())
}

// HasNoReplica reports whether no member has a replica of a guest.
func (b *Base) HasNoReplica(g *guest.Guest) bool {
	return !g.HasConfiguredProtection() || b.Peers.IsRemoved(b.StandbyOf(g.State()))
}

func removalCommands(g *guest.Guest) string {
	removal := fmt.Sprintf("`vmctl vm rm %s --force`", g.Name())
	if g.Spec().Locked {
		return fmt.Sprintf("`vmctl vm set %s --locked=false` and %s", g.Name(), removal)
	}
	return removal
}

// advisePromotion leaves it to the status to say what a promotion needs while further hosts are silent.
func (b *Base) advisePromotion(command string) string {
	isSilent := func(node string) bool { return !b.Peers.IsRemoved(node) && !b.Peers.IsReachable(node) }
	if slices.ContainsFunc(b.Peers.Names(), isSilent) {
		return "It has a replica, but further hosts do not answer. `vmctl status` says how to continue."
	}
	return fmt.Sprintf("`%s` recovers it from its replica.", command)
}
