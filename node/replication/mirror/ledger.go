package mirror

import (
	"errors"
	"math/bits"

	"vmctl/node/replication/ledger"
)

// While a replicator runs, its resync bitmap is the owner's out-of-sync map. The bitmap is loaded
// from the ledger, and copied back before the ledger is stored.

// bindLedger registers the disks with the ledger and returns the ledger's out-of-sync map.
func (r *Replicator) bindLedger() ledger.ChunksByDisk {
	sizes := map[string]int64{}
	for _, d := range r.opts.Disks {
		sizes[d.Name] = d.Size
	}
	return r.opts.Ledger.SetDiskSizes(sizes)
}

// addDirty marks the given chunks dirty in the resync bitmap. r.mu must be held.
func (r *Replicator) addDirty(differs ledger.ChunksByDisk) (added int64, err error) {
	for i, d := range r.opts.Disks {
		for s := range differs[d.Name].ByteRanges(d.Size) {
			more, failed := r.bitmap.add(i, s.Start, s.End-s.Start)
			added, err = added+more, errors.Join(err, failed)
		}
	}
	return added, err
}

// outOfSync returns the resync bitmap as ledger maps. r.mu must be held.
func (r *Replicator) outOfSync() ledger.ChunksByDisk {
	maps := ledger.ChunksByDisk{}
	for i, d := range r.bitmap.disks {
		if r.bitmap.dirtyBytes == 0 {
			break
		}
		var s ledger.DiskChunkBitmap
		var from, to int64 // the current run of chunks, not yet added
		for n, word := range d.dirty {
			for word != 0 {
				bit := bits.TrailingZeros64(word)
				count := bits.TrailingZeros64(^(word >> bit))
				if at := int64(n)*64 + int64(bit); at != to {
					s.Add(from*chunkSize, (to-from)*chunkSize)
					from, to = at, at
				}
				to += int64(count)
				word &^= ^uint64(0) >> (64 - count) << bit
			}
		}
		s.Add(from*chunkSize, (to-from)*chunkSize)
		maps[r.opts.Disks[i].Name] = s
	}
	return maps
}

// recordWrite reports a guest write to the ledger and to Options.OnWrite, in stream order. r.mu
// must be held.
func (r *Replicator) recordWrite(disk int, off, length int64) {
	if r.opts.Ledger != nil {
		r.opts.Ledger.RecordWrite(r.opts.Disks[disk].Name, off, length)
	}
	if r.opts.OnWrite != nil {
		r.opts.OnWrite(disk, off, length)
	}
}

func (r *Replicator) dropGeneration(reason string) error {
	if r.opts.Ledger == nil {
		return nil
	}
	return r.opts.Ledger.DropGeneration(reason)
}

// CopyOutOfSyncMapToLedger copies the current out-of-sync map to the ledger. It does no I/O.
func (r *Replicator) CopyOutOfSyncMapToLedger() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.opts.Ledger.SetOutOfSync(r.outOfSync())
}

func (r *Replicator) diskNames() (names []string) {
	for _, d := range r.opts.Disks {
		names = append(names, d.Name)
	}
	return names
}

// BeforeMirrorJobsChange must be called before QEMU's mirror jobs are stopped or started, while the
// peer is disconnected. Until AfterMirrorJobsStart, only QEMU's dirty bitmaps track the guest's
// writes.
func (r *Replicator) BeforeMirrorJobsChange() error {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.loaded, r.mirrored = false, false
	// The mirror jobs stop and start one by one, so a replica that was ever connected may get the
	// writes of only some disks.
	r.maybeInconsistent = r.maybeInconsistent || r.newest != nil
	for i := range r.expected {
		r.expected[i] = true
	}
	return r.bitmap.file.suspend()
}

// AfterMirrorJobsStart must be called once QEMU's new mirror jobs are running, with QEMU's dirty
// bitmaps as read after the jobs started. A disk without a bitmap gets a full resync.
func (r *Replicator) AfterMirrorJobsStart(dirtyBitmaps ledger.ChunksByDisk) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.opts.Ledger.SetOutOfSync(r.outOfSync())
	r.opts.Ledger.AddDirtyBitmaps(r.diskNames(), dirtyBitmaps, false)
	if _, err := r.addDirty(r.bindLedger()); err != nil {
		return err
	}
	clear(r.expected)
	r.mirrored = true
	return r.bitmap.file.resume(&r.bitmap, r.replica)
}

// AdoptMirrorJobs is called instead of AfterMirrorJobsStart when the mirror jobs of a previous
// agent are intact and that agent's resync bitmap was loaded.
func (r *Replicator) AdoptMirrorJobs(dirtyBitmaps ledger.ChunksByDisk) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.opts.Ledger.AddDirtyBitmaps(r.diskNames(), dirtyBitmaps, true)
	r.bindLedger()
	r.opts.Ledger.SetOutOfSync(r.outOfSync())
	r.mirrored = true
	r.broadcast()
}
