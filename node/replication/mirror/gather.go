package mirror

import (
	"context"
	"sync"
)

// Short writes that arrive together are applied together. They share one ack, and the drive reads
// the content that the undo log needs for all of them at once.

const (
	maxGatheredWrites = 16 // as many as QEMU's NBD client has in flight
	maxGatheredLength = 16 << 10
)

type gatherBuffer [maxGatheredWrites][maxGatheredLength]byte

var gatherBuffers = sync.Pool{New: func() any { return new(gatherBuffer) }}

// gatheredWrites have been received, but not applied. Only the receiving goroutine uses them.
type gatheredWrites struct {
	changes []change
	buffer  *gatherBuffer // holds their data; nil if there are none
}

// hasMoreInput reports whether the next frame has begun to arrive.
func (s *session) hasMoreInput() bool {
	buffered, ok := s.stream.(interface{ Buffered() int })
	return ok && buffered.Buffered() > 0
}

// submitWrite is like submitChange, but may leave a short write until the next frame has been received.
func (s *session) submitWrite(ctx context.Context, c change) error {
	g := &s.gathered
	hasMore := s.hasMoreInput()
	isAlone := len(g.changes) == 0 && !hasMore
	if isAlone || c.length > maxGatheredLength || s.r.needsDurableLog() {
		if err := s.applyGathered(ctx); err != nil {
			return err
		}
		return s.submitChange(ctx, c)
	}

	if g.buffer == nil {
		g.buffer = gatherBuffers.Get().(*gatherBuffer)
	}
	c.data = append(g.buffer[len(g.changes)][:0], c.data...)
	g.changes = append(g.changes, c)
	s.lastID = c.id
	if hasMore && len(g.changes) < maxGatheredWrites {
		return nil
	}
	return s.applyGathered(ctx)
}

// applyGathered applies and acknowledges the gathered writes. It must precede any other frame.
func (s *session) applyGathered(ctx context.Context) error {
	g := &s.gathered
	if len(g.changes) == 0 {
		return nil
	}
	if err := s.backlog.waitDrained(ctx); err != nil {
		return err
	}

	if s.r.hasMarker() {
		for _, c := range g.changes {
			c.disk.StartRead(c.off, c.length)
		}
	}
	if err := s.applyAsBatch(g.changes); err != nil {
		return err
	}

	gatherBuffers.Put(g.buffer)
	g.buffer = nil
	clear(g.changes)
	g.changes = g.changes[:0]
	return s.sendAck(false)
}

func (s *session) applyAsBatch(changes []change) error {
	for _, c := range changes {
		c.disk.BeginBatch()
		defer c.disk.EndBatch()

		if err := s.applyChange(c); err != nil {
			return err
		}
		s.applied.Store(c.id)
	}
	return nil
}

func (r *Receiver) hasMarker() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.marked
}
