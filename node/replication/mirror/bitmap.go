package mirror

import (
	"math/bits"

	"vmctl/store/sparse"
)

const (
	// batchSize is the number of bytes that a resync worker compares at a time. A batch must fit
	// into one HashRequest.
	batchSize = 1 << 20
	// chunksPerBatch is the maximum number of chunks in a batch. It divides 64, so a batch lies
	// within one bitmap word.
	chunksPerBatch = batchSize / chunkSize
)

// resyncBitmap has one bit per chunk that may differ between the guest's disks and the replica. It
// is kept when the connection to the peer is lost, so a resync can resume. It is guarded by
// Replicator.mu.
type resyncBitmap struct {
	disks      []diskBitmap
	todo       int       // chunks queued for comparison
	active     int       // batches being compared
	dirtyBytes int64     // bytes that may differ, whether queued or being compared
	file       *dirtyMap // nil if the bitmap is not stored
}

type diskBitmap struct {
	size  int64
	todo  []uint64
	dirty []uint64 // chunks that are queued (todo) or being compared
	next  int      // first word that may have todo bits
}

// newResyncBitmap returns a bitmap with no dirty chunks.
func newResyncBitmap(disks []Disk) resyncBitmap {
	w := resyncBitmap{disks: make([]diskBitmap, len(disks))}
	for i, d := range disks {
		words := wordsOf(d.Size)
		w.disks[i] = diskBitmap{size: d.Size, todo: make([]uint64, words), dirty: make([]uint64, words)}
	}
	return w
}

func chunksOf(size int64) int64 { return (size + chunkSize - 1) / chunkSize }
func wordsOf(size int64) int    { return int((chunksOf(size) + 63) / 64) }

// mask returns the bits of a word that correspond to chunks inside the disk.
func (d *diskBitmap) mask(word int) uint64 {
	if over := int64(word+1)*64 - chunksOf(d.size); over > 0 {
		return ^uint64(0) >> over
	}
	return ^uint64(0)
}

// bytesOf returns how many bytes of the disk the bits in set stand for. word is the index of set in
// the bitmap, which matters because the disk's last chunk may be short.
func (d *diskBitmap) bytesOf(word int, set uint64) int64 {
	sum := int64(bits.OnesCount64(set)) * chunkSize
	if last := chunksOf(d.size) - 1; last/64 == int64(word) && set&(1<<(last%64)) != 0 {
		sum -= (last+1)*chunkSize - d.size
	}
	return sum
}

// add marks the chunks of a non-empty byte range dirty, and returns the number of newly dirty
// bytes. An error means that the bitmap's file could be neither updated nor invalidated, so a
// restarted agent would load a bitmap that lacks these chunks.
func (w *resyncBitmap) add(disk int, off, length int64) (added int64, err error) {
	first, last := off/chunkSize, (off+length-1)/chunkSize
	from, to := int(first/64), int(last/64)+1
	return w.or(disk, from, to, func(word int) uint64 {
		set := ^uint64(0)
		if word == from {
			set &= ^uint64(0) << (first % 64)
		}
		if word == to-1 {
			set &= ^uint64(0) >> (63 - last%64)
		}
		return set
	})
}

// or sets the bits returned by bitsOf in words [from, to) of a disk.
func (w *resyncBitmap) or(disk, from, to int, bitsOf func(word int) uint64) (added int64, err error) {
	d := &w.disks[disk]
	for word := from; word < to; word++ {
		set := bitsOf(word) & d.mask(word)
		if fresh := set &^ d.todo[word]; fresh != 0 {
			d.todo[word] |= fresh
			w.todo += bits.OnesCount64(fresh)
			d.next = min(d.next, word)
		}
		if fresh := set &^ d.dirty[word]; fresh != 0 {
			d.dirty[word] |= fresh
			added += d.bytesOf(word, fresh)
		}
	}
	w.dirtyBytes += added
	if added == 0 && !w.file.isStale() {
		return 0, nil
	}
	return added, w.file.store(disk, d.dirty, from, to)
}

// addAll marks every chunk dirty.
func (w *resyncBitmap) addAll() (err error) {
	for i := range w.disks {
		_, failed := w.or(i, 0, len(w.disks[i].todo), func(int) uint64 { return ^uint64(0) })
		if failed != nil {
			err = failed
		}
	}
	return err
}

// skip clears the chunks that lie entirely within s without comparing them, and returns their size
// in bytes. No batch may be under comparison.
func (w *resyncBitmap) skip(disk int, s sparse.Range) (skipped int64) {
	d := &w.disks[disk]
	first, end := s.Start/chunkSize, chunksOf(s.End)
	for at := first; at < end; {
		word, count := int(at/64), min(64-at%64, end-at)
		set := ^uint64(0) >> (64 - count) << (at % 64) & d.todo[word]
		d.todo[word] &^= set
		d.dirty[word] &^= set
		w.todo -= bits.OnesCount64(set)
		skipped += d.bytesOf(word, set)
		at += count
	}
	w.dirtyBytes -= skipped
	_ = w.file.store(disk, d.dirty, int(first/64), int((end+63)/64)) // stale dirty bits are harmless
	return skipped
}

// dirtyBytesIn returns the number of dirty bytes in a range, which must be aligned to 64 chunks.
func (w *resyncBitmap) dirtyBytesIn(disk int, off, length int64) (sum int64) {
	d := &w.disks[disk]
	for word := int(off / chunkSize / 64); word < min(len(d.dirty), int((off+length)/chunkSize/64)); word++ {
		sum += d.bytesOf(word, d.dirty[word])
	}
	return sum
}

// hasWholeDisk reports whether every chunk of some disk may differ.
func (w *resyncBitmap) hasWholeDisk() bool {
	for i, d := range w.disks {
		if w.dirtyBytes >= d.size && w.dirtyBytesIn(i, 0, int64(len(d.dirty))*64*chunkSize) == d.size {
			return true
		}
	}
	return false
}

// take dequeues a batch of consecutive chunks. The batch stays active until done or requeue is
// called.
func (w *resyncBitmap) take() (disk int, off, length int64, ok bool) {
	if w.todo == 0 {
		return 0, 0, 0, false
	}
	for i := range w.disks {
		d := &w.disks[i]
		for ; d.next < len(d.todo); d.next++ {
			word := d.todo[d.next]
			if word == 0 {
				continue
			}
			bit := bits.TrailingZeros64(word)
			run := min(bits.TrailingZeros64(^(word >> bit)), chunksPerBatch-bit%chunksPerBatch)
			d.todo[d.next] &^= (1<<run - 1) << bit
			w.todo -= run
			w.active++
			off = (int64(d.next)*64 + int64(bit)) * chunkSize
			return i, off, min(int64(run)*chunkSize, d.size-off), true
		}
	}
	return 0, 0, 0, false
}

// extend adds the chunks in [from, to) to a resync batch that ends at from, by removing them from
// the queue. It takes only complete chunks and stops at the first chunk that is not queued. It
// returns the number of bytes added.
func (w *resyncBitmap) extend(disk int, from, to int64) (more int64) {
	d := &w.disks[disk]
	for at := from; at+chunkSize <= to; at += chunkSize {
		word, bit := at/chunkSize/64, uint64(1)<<(at/chunkSize%64)
		if d.todo[word]&bit == 0 {
			break
		}
		d.todo[word] &^= bit
		w.todo--
		more += chunkSize
	}
	return more
}

// done clears the chunks of a batch that now matches the replica. Chunks that were queued again
// meanwhile, or that overlap the other active batches, stay dirty.
func (w *resyncBitmap) done(disk int, off, length int64, others []sparse.Range) {
	w.active--
	d := &w.disks[disk]
	first, last := int(off/chunkSize/64), int((off+length-1)/chunkSize/64)
	for word := first; word <= last; word++ {
		var equal uint64
		from, to := max(off, int64(word)*64*chunkSize), min(off+length, int64(word+1)*64*chunkSize)
		for at := from; at < to; at += chunkSize {
			chunk := at / chunkSize
			examined := false
			for _, o := range others {
				examined = examined || at < o.End && at+chunkSize > o.Start
			}
			if !examined && d.todo[word]&(1<<(chunk%64)) == 0 {
				equal |= 1 << (chunk % 64)
			}
		}
		equal &= d.dirty[word]
		d.dirty[word] &^= equal
		w.dirtyBytes -= d.bytesOf(word, equal)
	}
	// Stale dirty bits in the file only cost the next agent some extra comparisons.
	_ = w.file.store(disk, d.dirty, first, last+1)
}

// requeue puts a failed batch back into the queue.
func (w *resyncBitmap) requeue(disk int, off, length int64) {
	w.active--
	_, _ = w.add(disk, off, length) // the error is harmless: the bitmap's file still has these chunks
}

func (w *resyncBitmap) isClean() bool { return w.todo == 0 && w.active == 0 }
