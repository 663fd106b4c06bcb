package ledger

import "slices"

// Restore describes how the restore of a snapshot changes the images.
type Restore struct {
	SnapshotID string
	// Differences holds the chunks that change. Any disk without an entry may change everywhere.
	Differences ChunksByDisk
	// Equal names the disks that equal those of the snapshot afterwards.
	Equal []string
	// Reason is reported with the resync of a disk that may change everywhere.
	Reason string
}

// BeginRestore durably records all that a restore is about to change, and lets the images be written and replaced until EndRestore.
// It can be repeated after a crash. Nothing else may be writing to the images.
func (l *Ledger) BeginRestore(r Restore) error {
	return l.update(func() bool {
		if l.State != idle && l.State != restoring {
			l.reset(r.Reason)
		}
		l.checkSeals()
		l.State, l.Boot = restoring, l.opts.BootID
		l.Replica, l.promoted = false, false

		for disk := range l.disks {
			chunks, isKnown := r.Differences[disk]
			if !isKnown {
				l.forget(disk)
				l.Reason = r.Reason
				continue
			}
			l.written.union(disk, chunks)
			l.outOfSync.union(disk, chunks)
		}
		l.fold()

		l.trackRestored(r)
		return true
	})
}

// trackRestored makes the restored snapshot the newest base. The caller holds mu.
func (l *Ledger) trackRestored(r Restore) {
	restored := &snapshot{id: r.SnapshotID, changed: ChunksByDisk{}}
	for _, disk := range r.Equal {
		_, changesInPart := r.Differences[disk]
		if changesInPart && l.disks[disk] == nil { // it may have been edited since its differences were found
			continue
		}
		l.entry(disk)
		restored.changed[disk] = DiskChunkBitmap{}
	}
	if len(restored.changed) == 0 {
		return
	}

	l.snapshots = slices.DeleteFunc(l.snapshots, func(s *snapshot) bool { return s.id == restored.id })
	l.snapshots = append(l.snapshots, restored)
	l.trimSnapshots()
}

// EndRestore records the fingerprints of the restored images, which must be complete and durable. Without a restore it does nothing.
func (l *Ledger) EndRestore() error {
	return l.update(func() bool {
		if l.State != restoring {
			return false
		}

		l.State = idle
		for disk, e := range l.disks {
			e.Next = nil
			e.Seal = l.stat(disk)
		}
		return true
	})
}

// abandonRestore precedes any other use of images whose restore has not ended, because another node has taken the guest. The caller holds mu.
func (l *Ledger) abandonRestore() {
	if l.State == restoring {
		l.reset("a restore of the disks was interrupted")
		l.State = idle
	}
}
