package mirror

import (
	"context"

	"vmctl/snapshot/nbd"
	"vmctl/snapshot/undo"
)

// A thin disk is mostly holes. They are compared without being read, and in large
// batches: only their sums are asked for, and the peer knows those of its own holes.

// mostHole is how many bytes of a hole one batch has at most: what the peer has there
// may be data, which it reads for the sums.
const mostHole = 16 << 20

// surveyed is a Source that knows its holes.
type surveyed interface {
	Extents(off, length int64) ([]nbd.Extent, error)
}

var zeroSum = undo.SumOf(make([]byte, chunkSize))

// hole says whether a batch lies in a hole of the live disk, and makes it larger then, as
// far as that goes on and nothing of it has been examined.
func (l *link) hole(b *batch, sources *sources) bool {
	taken, zero := b.length, sources.zeroes(l.ctx, b.disk, b.off, mostHole)
	if taken%chunkSize != 0 || zero < taken {
		return false
	}
	l.r.mu.Lock()
	b.length += l.r.work.widen(b.disk, b.off+taken, b.off+zero)
	l.r.mu.Unlock()
	// Only what is written from here on is recorded for all of it.
	if sources.zeroes(l.ctx, b.disk, b.off, b.length) >= b.length {
		return true
	}
	l.r.mu.Lock()
	defer l.r.mu.Unlock()
	if b.length > taken {
		_, _ = l.r.work.add(b.disk, b.off+taken, b.length-taken) // all of it is in the map still
		b.length = taken
		l.wakeWorkers()
	}
	return false
}

// examineHole compares a batch that reads as zeroes with the peer's, and sends what
// differs, no more at a time than of any other batch.
func (l *link) examineHole(b *batch) error {
	call := l.request(b)
	select {
	case <-call.done:
	case <-l.ctx.Done():
		return l.ctx.Err()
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
		part := run{span{int64(from) * chunkSize, int64(i) * chunkSize}, true}
		last := l.sendDiffering(b, nil, []run{part})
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

// zeroes is how many bytes from off on read as zeroes, of length at most; 0 if that is
// not known, or was not so a moment ago: data is not asked about again and again.
func (s *sources) zeroes(ctx context.Context, disk int, off, length int64) (zero int64) {
	source, err := s.get(ctx, disk)
	if err != nil || s.isData(disk, off) {
		return 0
	}
	known, ok := source.(surveyed)
	if !ok {
		return 0
	}
	length = min(length, s.disks[disk].Size-off)
	defer context.AfterFunc(ctx, func() { s.drop(disk, source) })()
	for zero < length {
		extents, err := known.Extents(off+zero, length-zero)
		if err != nil {
			return zero
		}
		for _, e := range extents {
			if !e.Zero {
				s.noteData(disk, span{off + zero, off + zero + e.Length})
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
	return off >= s.data[disk].from && off < s.data[disk].to
}

func (s *sources) noteData(disk int, data span) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.data[disk] = data
}
