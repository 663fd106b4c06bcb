package guest

import (
	"context"
	"fmt"

	"vmctl/node/records"
	"vmctl/node/replication/ledger"
	"vmctl/store/durable"
	"vmctl/vm/disk"
)

// A restore changes the disks only after QEMU has exited and the replica is outdated. The ledger learns of every change first.

// installDisks gives the disks of the stopped guest the snapshot's content. It is idempotent. It ignores ctx once it has begun to write.
func (sr *SnapshotRestorer) installDisks(ctx context.Context, restore records.PendingRestore) error {
	if restore.Stage == records.RestoreInstalled {
		return nil
	}
	if restore.Stage == records.RestoreCommitted {
		err := sr.lease.outdateReplica(ctx)
		if err != nil {
			return err
		}
	}

	err := sr.changePending(func(r *records.PendingRestore) { r.Stage = max(r.Stage, records.RestoreInstalling) })
	if err != nil {
		return err
	}
	err = sr.writePatches()
	if err != nil {
		return err
	}

	for _, staged := range restore.Staged {
		err = disk.DurableReplace(staged.From, staged.To)
		if err != nil {
			return err
		}
	}
	return sr.removedDisks.keepDisksLostIn(restore)
}

func (sr *SnapshotRestorer) changePending(change func(*records.PendingRestore)) error {
	return sr.guest.UpdateLocalState(func(p *records.LocalState) { p.ChangeRestore(change) })
}

// writePatches tells the ledger what the stored restore changes, and writes its patches.
func (sr *SnapshotRestorer) writePatches() error {
	return sr.secondary.ExcludeReplica(func() error {
		restore := sr.guest.State().LocalState().Restore
		if restore == nil || restore.Stage != records.RestoreInstalling { // the disks have become a replica, or are complete
			return nil
		}

		change, err := ledgerChangeOf(*restore)
		if err != nil {
			return err
		}
		err = sr.guest.Ledger().BeginRestore(change)
		if err != nil || len(restore.Patches) == 0 {
			return err
		}

		for _, p := range restore.Patches {
			err = p.Patch(change.Differences[p.Name]).Apply(durable.FileSystem{})
			if err != nil {
				return err
			}
		}
		return sr.changePending(func(r *records.PendingRestore) { r.Patches = nil })
	})
}

func ledgerChangeOf(restore records.PendingRestore) (ledger.Restore, error) {
	differences, err := restore.Differences.Decode()
	if err != nil {
		return ledger.Restore{}, fmt.Errorf("read which blocks are to be restored: %w", err)
	}

	change := ledger.Restore{Differences: differences, Reason: "the disks were restored from snapshot " + restore.Name}
	if len(restore.From) > 0 {
		change.SnapshotID, change.Equal = restore.From[0], restore.Equal
	}
	return change, nil
}

// finishPatches completes the disks that an interrupted restore has begun to patch, also if another node has taken the guest since.
// An operator can still promote them, and export them as diverged disks.
func (sr *SnapshotRestorer) finishPatches() error {
	if !sr.guest.State().LocalState().HasUnfinishedPatches() {
		return nil
	}

	err := sr.writePatches()
	if err != nil {
		return fmt.Errorf("the disks of %s are half restored: %w", sr.guest.Name(), err)
	}
	return nil
}

// dropObsolete forgets a restore that another node's ownership has made void.
func (sr *SnapshotRestorer) dropObsolete() error {
	g := sr.guest
	err := sr.finishPatches()
	if err != nil {
		return err
	}

	err = g.Ledger().Invalidate("a restore of the disks was interrupted")
	if err != nil {
		return err
	}
	return g.UpdateLocalState(func(p *records.LocalState) { p.Restore = nil })
}
