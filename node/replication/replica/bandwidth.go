package replica

import (
	"context"
	"sync"
	"time"

	"vmctl/vm/wait"
)

const (
	// bulkShareDivisor divides a contended link: transfers of all guest RAM (full images) may send
	// one byte for every eight bytes that incremental checkpoints (deltas) send.
	bulkShareDivisor = 8
	// maxBulkCredit limits how many bytes full images may save up and then send in one burst, so
	// that a delta never waits for more than a chunk or two.
	maxBulkCredit = 512 << 10
	// maxBulkWait is the longest that a full image waits to send one chunk. It is shorter than
	// every stream timeout.
	maxBulkWait = 500 * time.Millisecond
	// bulkPages is the number of pages (64 MiB) above which an incremental checkpoint gets the same
	// low priority on the link as a transfer of all guest RAM.
	bulkPages = 16 << 10
)

// BandwidthArbiter divides the link to the peer among all senders of a node. Transfers of all guest
// RAM (full images) yield to incremental checkpoints (deltas), because a late delta increases the
// work that a protected guest would lose in a failover. Full images still get at least an eighth of
// the deltas' rate. Deltas do not wait for each other; their connections share the link evenly.
//
// BandwidthArbiter is safe for concurrent use. A nil *BandwidthArbiter imposes no limit.
type BandwidthArbiter struct {
	mu      sync.Mutex
	deltas  int           // number of deltas in progress
	credit  int64         // bytes that full images may send despite the deltas
	changed chan struct{} // closed when deltas or credit changes
}

// NewBandwidthArbiter returns a BandwidthArbiter with no transfers in progress.
func NewBandwidthArbiter() *BandwidthArbiter { return &BandwidthArbiter{changed: make(chan struct{})} }

// begin registers a transfer. The caller must call end afterwards.
func (s *BandwidthArbiter) begin(bulk bool) { s.count(bulk, 1) }

func (s *BandwidthArbiter) end(bulk bool) { s.count(bulk, -1) }

func (s *BandwidthArbiter) count(bulk bool, by int) {
	if s == nil || bulk {
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.deltas += by
	s.notify()
}

// notify wakes the waiting full images. The caller holds mu.
func (s *BandwidthArbiter) notify() {
	close(s.changed)
	s.changed = make(chan struct{})
}

// waitForChunk waits until a chunk of the given size may be sent.
func (s *BandwidthArbiter) waitForChunk(ctx context.Context, bulk bool, bytes int) error {
	if s == nil {
		return nil
	}
	if !bulk {
		s.mu.Lock()
		s.credit = min(s.credit+int64(bytes)/bulkShareDivisor, maxBulkCredit)
		s.notify()
		s.mu.Unlock()
		return nil
	}
	timeout := time.NewTimer(maxBulkWait)
	defer timeout.Stop()
	for {
		ok, changed := s.tryBulk(int64(bytes))
		if ok {
			return nil
		}
		select {
		case <-changed:
		case <-timeout.C:
			return nil
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// tryBulk reports whether a chunk of a full image may be sent now. If not, it returns a channel to
// wait on.
func (s *BandwidthArbiter) tryBulk(bytes int64) (ok bool, changed <-chan struct{}) {
	s.mu.Lock()
	defer s.mu.Unlock()
	switch {
	case s.deltas == 0:
		return true, nil
	case s.credit >= bytes:
		s.credit -= bytes
		return true, nil
	}
	return false, s.changed
}

// rateLimiter delays chunks to keep the transfer below rate bytes per second.
type rateLimiter struct {
	rate     func() int64
	nextSend time.Time // earliest time for the next chunk

	waited time.Duration // total wait since the field was last reset
}

// maxBurstTime limits the burst after an idle period to this much time's worth of bytes.
const maxBurstTime = 50 * time.Millisecond

// wait blocks until a chunk of the given size may be sent.
func (p *rateLimiter) wait(ctx context.Context, bytes int) error {
	if p.rate == nil {
		return nil
	}
	rate := p.rate()
	if rate <= 0 {
		return nil
	}
	now := time.Now()
	if earliest := now.Add(-maxBurstTime); p.nextSend.Before(earliest) {
		p.nextSend = earliest
	}
	delay := p.nextSend.Sub(now)
	p.nextSend = p.nextSend.Add(time.Duration(float64(bytes) / float64(rate) * float64(time.Second)))
	if delay <= 0 {
		return nil
	}
	p.waited += delay
	if !wait.Sleep(ctx, delay) {
		return context.Cause(ctx)
	}
	return nil
}
