package mirror

import (
	"errors"
	"math/bits"

	"vmctl/snapshot/ledger"
)

// While a replicator runs, its resync bitmap is the owner's out-of-sync map. The bitmap is loaded
// from the ledger, and copied back before the ledger is stored.

// bindLedger registers the disks with the ledger and returns the ledger's out-of-sync map.
func (r *Replicator) bind() ledger.Maps {
	sizes := map[string]int64{}
	for _, d := range r.opts.Disks {
		sizes[d.Name] = d.Size
	}
	return r.opts.Ledger.Bind(sizes)
}

// addDirty adds maps to the resync bitmap. r.mu must be held.
func (r *Replicator) add(differs ledger.Maps) (added int64, err error) {
	for i, d := range r.opts.Disks {
		for s := range differs[d.Name].Spans(d.Size) {
			more, failed := r.work.add(i, s.Start, s.End-s.Start)
			added, err = added+more, errors.Join(err, failed)
		}
	}
	return added, err
}

// outOfSync returns the resync bitmap as ledger maps. r.mu must be held.
func (r *Replicator) outOfSync() ledger.Maps {
	maps := ledger.Maps{}
	for i, d := range r.work.disks {
		if r.work.left == 0 {
			break
		}
		var s ledger.Set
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

// recordWrite records a guest write at its position in the stream. r.mu must be held.
func (r *Replicator) wrote(disk int, off, length int64) {
	if r.opts.Ledger != nil {
		r.opts.Ledger.Wrote(r.opts.Disks[disk].Name, off, length)
	}
	if r.opts.Written != nil {
		r.opts.Written(disk, off, length)
	}
}

func (r *Replicator) dropGeneration(reason string) error {
	if r.opts.Ledger == nil {
		return nil
	}
	return r.opts.Ledger.Distrust(reason)
}

// UpdateLedger copies the current out-of-sync map to the ledger. It does no I/O.
func (r *Replicator) Record() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.opts.Ledger.Record(r.outOfSync())
}

func (r *Replicator) names() (names []string) {
	for _, d := range r.opts.Disks {
		names = append(names, d.Name)
	}
	return names
}

// Unmirror must be called before the mirrors are stopped or started, while there is no link. Until
// Remirror, only QEMU's dirty bitmaps track the guest's writes.
func (r *Replicator) Unmirror() error {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.loaded, r.mirrored = false, false
	r.doubt = r.doubt || r.newest != nil // writes may bypass only some of the mirrors
	for i := range r.expected {
		r.expected[i] = true
	}
	return r.work.file.suspend()
}

// Remirror must be called once new mirrors are running, with the dirty bitmaps read after they
// started. A disk without a bitmap gets a full resync.
func (r *Replicator) Remirror(written ledger.Maps) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.opts.Ledger.Record(r.outOfSync())
	r.opts.Ledger.Absorb(r.names(), written, false)
	if _, err := r.add(r.bind()); err != nil {
		return err
	}
	clear(r.expected)
	r.mirrored = true
	return r.work.file.resume(&r.work, r.replica)
}

// AdoptMirrors replaces Remirror when a previous agent's mirrors are intact and its dirty map was
// loaded.
func (r *Replicator) KeepMirrors(written ledger.Maps) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.opts.Ledger.Absorb(r.names(), written, true)
	r.bind()
	r.opts.Ledger.Record(r.outOfSync())
	r.mirrored = true
}
