package service

import (
	"context"
	"fmt"
	"slices"

	"vmctl/node/guest"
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
	now := g.State()
	if now.HasCopy() {
		return b.advisePromotion(b.PromoteCommandFor(context.Background(), g))
	}
	if node := b.OtherNodeWithReplica(g); node != "" {
		return b.advisePromotion(b.PromoteCommandOn(node, g))
	}

	removal := fmt.Sprintf("`vmctl vm rm %s --force`", name)
	if g.Spec().Locked {
		removal = fmt.Sprintf("`vmctl vm set %s --locked=false` and %s", name, removal)
	}
	if now.LocalState().HasDisks() {
		return fmt.Sprintf("This node has an incomplete or outdated copy of its disks, which cannot be promoted. Save that copy if you need it "+
			"(by default it is in %s), because removing the guest with %s deletes it. If it has a backup, `vmctl backup restore %s` then restores it.",
			g.Layout.DisksDir(), removal, name)
	}
	return fmt.Sprintf("It has no replica. Remove it with %s. If it has a backup, `vmctl backup restore %s` then restores it.", removal, name)
}

// advisePromotion leaves it to the status to say what a promotion needs while further hosts are silent.
func (b *Base) advisePromotion(command string) string {
	isSilent := func(node string) bool { return !b.Peers.IsRemoved(node) && !b.Peers.IsReachable(node) }
	if slices.ContainsFunc(b.Peers.Names(), isSilent) {
		return "It has a replica, but further hosts do not answer. `vmctl status` says how to continue."
	}
	return fmt.Sprintf("`%s` recovers it from its replica.", command)
}
