package guests

import (
	"context"
	"slices"

	"vmctl/node/api"
	"vmctl/node/guest"
	"vmctl/vm/specs"
)

// removalLock is guest.Locked, except for the copy that a guest has left when it went to another site. That copy must make
// way when the guest returns. Without force, its removal leaves the disks that have changed since.
func removalLock(force bool) guest.Conflict {
	return func(ctx context.Context, g *guest.Guest, attempt string) error {
		err := g.Gate.CheckHeld()
		isFormer := err != nil && api.AsError(err).Code == api.Unsafe
		if isFormer && !force {
			return nil
		}
		return guest.Locked(ctx, g, attempt)
	}
}

// checkLockedReplicaStays refuses to reclaim a locked guest from a removed node while it may have a replica. That is its last
// copy, which could not be promoted afterwards.
func (r *Registrar) checkLockedReplicaStays(g *guest.Guest) error {
	if !g.Spec().Locked || !r.HasRemovedOwner(g) {
		return nil
	}

	node := r.nodeWithReplica(g)
	if node == "" {
		return nil
	}
	return api.Errorf(api.Conflict, "remove %s: it is locked, and its replica is on node %s", g.Name(), node).
		WithHint("Recover it with `%s`; you can then unlock it. "+
			"If that replica is unusable, repeat the removal with --node %s.", r.PromoteCommandOn(node, g), node)
}

// reclaimToUnlock gives a locked guest of a removed node, which has no replica, the owner that a patch needs to unlock it.
func (r *Registrar) reclaimToUnlock(ctx context.Context, guestName string, patch []byte) error {
	g, err := r.Guests.Lookup(guestName)
	if err != nil {
		return err
	}
	isOrphan := r.HasRemovedOwner(g) && r.nodeWithReplica(g) == ""
	isDisowned := g.State().Owner() == "" && r.HasNoReplica(g) // a new host has taken its owner's name
	if !g.Spec().Locked || (!isOrphan && !isDisowned) {
		return nil
	}

	changed, err := patchedSpec(g, g.Spec(), patch)
	if err != nil || changed.Locked {
		return err
	}
	return r.reclaim(ctx, guestName)
}

// nodeWithReplica returns the member that might promote a guest whose owner was removed, or "". Only that node knows for sure.
func (r *Registrar) nodeWithReplica(g *guest.Guest) string {
	if r.Guests.CheckPromotable(g) == nil {
		return r.Node
	}
	return r.OtherNodeWithReplica(g)
}

// checkLockedDisksStay refuses a change that takes a disk from a locked guest, including that of its TPM or its UEFI variables.
func checkLockedDisksStay(ctx context.Context, g *guest.Guest, changed specs.Spec) error {
	for _, disk := range g.Spec().Disks {
		stays := slices.ContainsFunc(changed.Disks, func(d specs.Disk) bool { return d.Name == disk.Name })
		if !stays {
			return g.RefuseIf(ctx, "remove disk "+disk.Name+" of", guest.Locked)
		}
	}
	return nil
}
