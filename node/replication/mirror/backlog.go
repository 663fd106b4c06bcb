package mirror

import (
	"bytes"
	"context"
	"errors"
	"slices"
	"sync"

	"vmctl/node/replication/undo"
)

// During a resync, the replica preserves its last consistent content in the pre-resync undo log.
// The data that a write overwrites must be durable in that log before the write is applied. To
// share one sync among many writes, the receiving goroutine queues the writes in a backlog, and
// another goroutine applies them in batches.

// change is a received write of data or zeroes that has not been applied yet.
type change struct {
	id          uint64
	disk        *undo.Disk
	off, length int64
	data        []byte
	zero        bool
}

func (c change) apply() error {
	if c.zero {
		return c.disk.Zero(c.off, c.length)
	}
	_, err := c.disk.WriteAt(c.data, c.off)
	return err
}

// maxBacklogBytes limits the write data queued in a backlog.
const maxBacklogBytes = 8 << 20

type backlog struct {
	mu      sync.Mutex
	changes []change
	bytes   int
	busy    bool          // a batch is being applied
	changed chan struct{} // closed and replaced when a field above changes
}

func (b *backlog) init() { b.changed = make(chan struct{}) }

func (b *backlog) broadcast() {
	close(b.changed)
	b.changed = make(chan struct{})
}

// await waits until cond is true. On success it returns with b.mu held.
func (b *backlog) await(ctx context.Context, cond func() bool) error {
	b.mu.Lock()
	for !cond() {
		changed := b.changed
		b.mu.Unlock()
		select {
		case <-changed:
		case <-ctx.Done():
			return context.Cause(ctx)
		}
		b.mu.Lock()
	}
	return nil
}

// add queues a change, waiting while the backlog is full. It copies the data, so the caller may
// reuse the buffer.
func (b *backlog) add(ctx context.Context, c change) error {
	if err := b.await(ctx, func() bool { return b.bytes < maxBacklogBytes }); err != nil {
		return err
	}
	defer b.mu.Unlock()
	c.data = bytes.Clone(c.data)
	b.changes, b.bytes = append(b.changes, c), b.bytes+len(c.data)
	b.broadcast()
	return nil
}

// waitDrained waits until all queued changes have been applied.
func (b *backlog) waitDrained(ctx context.Context) error {
	if err := b.await(ctx, func() bool { return len(b.changes) == 0 && !b.busy }); err != nil {
		return err
	}
	b.mu.Unlock()
	return nil
}

// take waits until the backlog is not empty, then removes and returns all changes. The caller calls
// done after applying them.
func (b *backlog) take(ctx context.Context) ([]change, error) {
	if err := b.await(ctx, func() bool { return len(b.changes) > 0 }); err != nil {
		return nil, err
	}
	defer b.mu.Unlock()
	batch := b.changes
	b.changes, b.bytes, b.busy = nil, 0, true
	b.broadcast()
	return batch, nil
}

func (b *backlog) done() {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.busy = false
	b.broadcast()
}

// submitChange applies a change to the replica. If the overwritten data must first be synced to an
// undo log, it queues the change for applyBacklog instead.
func (s *session) submitChange(ctx context.Context, c change) error {
	if s.r.needsDurableLog() {
		if err := s.backlog.add(ctx, c); err != nil {
			return err
		}
		s.lastID = c.id
		return nil
	}
	if err := s.backlog.waitDrained(ctx); err != nil {
		return err
	}
	if err := s.applyChange(c); err != nil {
		return err
	}
	s.lastID = c.id
	return s.markApplied(c.id)
}

// applyBacklog applies queued changes until the session ends.
func (s *session) applyBacklog(ctx context.Context) error {
	for {
		batch, err := s.backlog.take(ctx)
		if err != nil {
			return nil // the session is ending
		}
		if err := s.applyBatch(batch); err != nil {
			return err
		}
		s.backlog.done()
	}
}

func (s *session) applyBatch(batch []change) error {
	s.syncing.Add(1)
	defer s.syncing.Add(-1)
	if err := s.r.prepareBatch(s.streamID, batch); err != nil {
		return err
	}
	for _, c := range batch {
		err := s.applyChange(c)
		if err != nil && !errors.Is(err, errStopped) && s.r.isHolding() { // for example, a full disk
			if err := s.r.abandonHold(s.streamID, err); err != nil {
				return err
			}
			err = s.applyChange(c)
		}
		if err != nil {
			return err
		}
	}
	s.applied.Store(batch[len(batch)-1].id)
	s.wakeAckLoop()
	return nil
}

// disksOf returns the distinct disks that a batch writes to.
func disksOf(batch []change) (disks []*undo.Disk) {
	for _, c := range batch {
		if !slices.Contains(disks, c.disk) {
			disks = append(disks, c.disk)
		}
	}
	return disks
}
