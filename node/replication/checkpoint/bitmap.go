package checkpoint

import (
	"context"
	"errors"

	"vmctl/node/replication/ledger"
	"vmctl/vm"
	"vmctl/vm/nbd"
)

// ReadDirtyBitmaps returns the ranges that QEMU's dirty bitmaps mark as written. A disk without a
// bitmap has no entry. Concurrent callers must use different labels.
func ReadDirtyBitmaps(ctx context.Context, tracker *vm.DiskWriteTracker, label string) (ledger.ChunksByDisk, error) {
	written := ledger.ChunksByDisk{}
	err := tracker.ReadBitmaps(ctx, label, func(disk, export string) (err error) {
		if written[disk] = (ledger.DiskChunkBitmap{}); export == "" {
			return nil
		}
		client, err := nbd.DialWithDirtyBitmap(ctx, tracker.NBDSocket, export, export)
		if err != nil {
			return err
		}
		defer client.Close()
		defer context.AfterFunc(ctx, func() { client.Close() })()
		for at := int64(0); at < client.Size(); {
			extents, err := client.BlockStatus(at, min(1<<30, client.Size()-at))
			if err != nil {
				return err
			}
			for _, e := range extents {
				if !e.Zero {
					written.Add(disk, at, e.Length)
				}
				at += e.Length
			}
		}
		return nil
	})
	return written, err
}

// MoveDirtyBitmapsToLedger moves the contents of QEMU's dirty bitmaps into the ledger, for a guest
// without mirrors. Concurrent writes stay in the new bitmap.
func MoveDirtyBitmapsToLedger(ctx context.Context, tracker *vm.DiskWriteTracker, diskLedger *ledger.Ledger) error {
	if len(tracker.Disks) == 0 {
		return nil
	}
	var disks []string
	for _, d := range tracker.Disks {
		disks = append(disks, d.Name)
	}
	// absorb adds QEMU's dirty bitmaps to the ledger and saves it. It must also run before new
	// bitmaps are started: the ledger must learn of a disk without a bitmap, whose earlier writes
	// are unknown, before that disk gets one.
	absorb := func() error {
		written, err := ReadDirtyBitmaps(ctx, tracker, "absorb")
		if err != nil {
			return err
		}
		diskLedger.AddDirtyBitmaps(disks, written, false)
		return diskLedger.Save()
	}
	if err := absorb(); err != nil {
		return err
	}
	bitmap, err := tracker.RotateBitmaps(ctx)
	if err == nil {
		err = absorb()
	}
	if err != nil {
		return err
	}
	return tracker.DropBitmaps(ctx, bitmap)
}

// beforeMirrorsStop records that writes may bypass the mirrors from now on. Call it before stopping
// the mirrors.
func (p *Protector) beforeMirrorsStop(reason string) error {
	if p.activity == nil {
		return p.replicator.RequestFullResync()
	}
	p.activity.halt()
	return errors.Join(p.replicator.BeforeMirrorJobsChange(), p.activity.drop(reason))
}

// afterMirrorsStart resumes write tracking once the mirrors are running. adopted means that a
// previous agent started them.
func (p *Protector) afterMirrorsStart(ctx context.Context, adopted bool) error {
	p.openDiscarder(ctx)
	if p.activity == nil {
		return nil
	}
	written, err := ReadDirtyBitmaps(ctx, p.activity.WriteTracker, "resync")
	if err != nil {
		return err
	}
	if adopted {
		p.replicator.AdoptMirrorJobs(written)
	} else if err := p.replicator.AfterMirrorJobsStart(written); err != nil {
		return err
	}
	// A disk without a dirty bitmap needs a full resync. Store that now, because it cannot be
	// detected once the disk has a bitmap.
	if p.activity.untracked = len(written) < len(p.config.Disks); p.activity.untracked {
		if err := p.activity.Ledger.Save(); err != nil {
			return err
		}
	}
	if p.isGuestHeld() {
		if err := p.activity.armHeld(ctx); err != nil {
			return err
		}
	}
	p.activity.start()
	return nil
}

// StartReplicaChangeTracking asks the replica to start tracking the disk blocks that change after
// the ledger's newest snapshots, so that backups from the replica can be incremental. It does not
// wait.
func (p *Protector) StartReplicaChangeTracking() {
	if p.replicator != nil {
		p.replicator.RequestNewDataGeneration()
	}
}
