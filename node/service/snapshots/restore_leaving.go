package snapshots

import (
	"context"
	"slices"

	"vmctl/node/records"
	"vmctl/snapshot"
	"vmctl/vm/specs"
)

// leavingDisks returns the disks that a guest loses in a restore: those that the snapshot lacks, even if it has another disk
// of the same name. history has any of the guest's other snapshots.
func leavingDisks(now records.Guest, snap snapshot.Record, history []storedSnapshot) []specs.Disk {
	return slices.DeleteFunc(slices.Clone(now.Spec.Disks), func(d specs.Disk) bool {
		at := slices.IndexFunc(snap.Spec.Disks, func(o specs.Disk) bool { return o.Name == d.Name })
		id := now.DiskIDs[d.Name]
		if at < 0 || id != snap.DiskIDs[d.Name] {
			return false
		}
		if id != "" {
			return true
		}

		// Release 0.5.0 has added disks without an ID, so only traces can tell them apart.
		then := snap.Spec.Disks[at]
		return !hasOtherOrigin(d, then) && !wasInterrupted(d, then, now.Snapshots, snap.ID, history)
	})
}

// hasOtherOrigin reports whether a disk was made from a file that an earlier one was not. A disk can lose that setting, but not gain it.
func hasOtherOrigin(d, then specs.Disk) bool {
	return (d.Image != "" && d.Image != then.Image) || (d.Path != "" && d.Path != then.Path)
}

// wasInterrupted reports whether a disk has shrunk, which none can, or was absent since an ancestor of the guest's state.
func wasInterrupted(d, then specs.Disk, ancestors []string, snapshotID string, history []storedSnapshot) bool {
	at := slices.Index(ancestors, snapshotID)
	if at < 0 {
		return false
	}

	hasShrunk := d.Size != 0 && d.Size < then.Size
	return hasShrunk || slices.ContainsFunc(history, func(other storedSnapshot) bool {
		return slices.Contains(ancestors[:at], other.ID) && !other.Spec.HasDisk(d.Name)
	})
}

// historyOf returns a guest's snapshots, if they can be listed. A backup must be restorable without them.
func (r *Restorer) historyOf(ctx context.Context, guestID string) []storedSnapshot {
	list, err := r.snapshots.listForGuest(ctx, guestID)
	if err != nil {
		r.Log.Info("a restore cannot consult the guest's other snapshots", "reason", err)
	}
	return list
}

// withoutDisks returns a spec without the given disks. It does not keep the slots of the others.
func withoutDisks(spec specs.Spec, disks []specs.Disk) specs.Spec {
	spec.Disks = slices.DeleteFunc(slices.Clone(spec.Disks), func(d specs.Disk) bool { return slices.Contains(disks, d) })
	return spec
}
