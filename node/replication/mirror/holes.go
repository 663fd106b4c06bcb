package mirror

import (
	"context"

	"vmctl/node/replication/undo"
	"vmctl/store/sparse"
	"vmctl/vm/nbd"
)

// A thin-provisioned disk consists mostly of holes. The resync compares holes in large batches
// without reading them: the owner only requests their hashes, and the peer hashes its own holes
// without I/O.

// maxHoleBatch limits the size of a batch that lies in a hole, because the peer may have data there
// and must read it to hash it.
const maxHoleBatch = 16 << 20

// extentSource is a LiveDiskReader that can report its holes.
type extentSource interface {
	BlockStatus(off, length int64) ([]nbd.Extent, error)
}

var zeroSum = undo.HashOf(make([]byte, chunkSize))

// extendIfHole reports whether a batch lies in a hole of the live disk. If so, it extends the batch
// over the following chunks of the hole that are still queued.
func (l *link) extendIfHole(b *batch, sources *sources) bool {
	taken, zero := b.length, sources.zeroPrefix(l.ctx, b.disk, b.off, maxHoleBatch)
	if taken%chunkSize != 0 || zero < taken {
		return false
	}
	l.r.mu.Lock()
	b.length += l.r.bitmap.extend(b.disk, b.off+taken, b.off+zero)
	l.r.mu.Unlock()
	// Guest writes to the added chunks are tracked only from now on, so check again that the range
	// is still a hole.
	if sources.zeroPrefix(l.ctx, b.disk, b.off, b.length) >= b.length {
		return true
	}
	l.r.mu.Lock()
	defer l.r.mu.Unlock()
	if b.length > taken {
		_, _ = l.r.bitmap.add(b.disk, b.off+taken, b.length-taken) // the error is harmless: the bitmap's file still has these chunks
		b.length = taken
		l.wakeWorkers()
	}
	return false
}

// resyncHole compares an all-zero batch with the replica and zeroes the chunks that differ, at most
// batchSize bytes at a time.
func (l *link) resyncHole(b *batch) error {
	if err := l.r.checkSource(l.ctx); err != nil {
		return err
	}

	l.r.mu.Lock()
	wasDiscarded := l.ready
	l.r.mu.Unlock()
	call := &peerRequest{chunks: int(chunksOf(b.length)), sums: make([]undo.ContentHash, chunksOf(b.length))}
	if !wasDiscarded { // a discarded range had data, which the peer need not read to prove that
		call = l.requestHashes(b)
		select {
		case <-call.done:
		case <-l.ctx.Done():
			return l.ctx.Err()
		}
	}
	for i := 0; i < call.chunks; {
		from := i
		for i < call.chunks && i-from < chunksPerBatch && call.sums[i] != zeroSum {
			i++
		}
		if i == from {
			i++
			continue
		}
		part := diffRun{sparse.Between(int64(from)*chunkSize, int64(i)*chunkSize), true}
		last := l.sendDiffering(b, nil, []diffRun{part})
		if last == nil {
			continue
		}
		select {
		case <-last.done:
		case <-l.ctx.Done():
			return l.ctx.Err()
		}
	}
	return nil
}

// zeroPrefix returns how many bytes starting at off read as zeroes, up to length, or 0 if that is
// unknown. To avoid repeated queries, it also returns 0 if off lies in the last data extent that it
// saw.
func (s *sources) zeroPrefix(ctx context.Context, disk int, off, length int64) (zero int64) {
	source, err := s.get(ctx, disk)
	if err != nil || s.isData(disk, off) {
		return 0
	}
	extentSrc, ok := source.(extentSource)
	if !ok {
		return 0
	}
	length = min(length, s.disks[disk].Size-off)
	defer context.AfterFunc(ctx, func() { s.drop(disk, source) })()
	for zero < length {
		extents, err := extentSrc.BlockStatus(off+zero, length-zero)
		if err != nil {
			return zero
		}
		for _, e := range extents {
			if !e.Zero {
				s.setLastData(disk, sparse.Between(off+zero, off+zero+e.Length))
				return zero
			}
			zero += e.Length
		}
	}
	return min(zero, length)
}

func (s *sources) isData(disk int, off int64) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return off >= s.data[disk].Start && off < s.data[disk].End
}

func (s *sources) setLastData(disk int, data sparse.Range) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.data[disk] = data
}
