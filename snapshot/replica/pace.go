package replica

import (
	"context"
	"sync/atomic"
	"time"
)

// Progress is the progress of the current checkpoint, or of the last checkpoint if none is being
// sent.
type Progress struct {
	Bytes uint64 // total sent by all checkpoints
	Pages uint64 // pages of this checkpoint sent so far
	Of    uint64
}

// progress holds the counters behind Progress. The sender writes them, and any goroutine may read
// them.
type progress struct{ bytes, pages, of atomic.Uint64 }

func (p *progress) begin(pages uint64) {
	p.pages.Store(0)
	p.of.Store(pages)
}

// Progress returns the progress of the checkpoint that is being sent.
func (s *Sender) Progress() Progress {
	of := s.progress.of.Load()
	return Progress{Bytes: s.progress.bytes.Load(), Pages: min(s.progress.pages.Load(), of), Of: of}
}

// rateLimiter delays chunks to keep the transfer below rate bytes per second.
type pace struct {
	rate func() int64
	free time.Time // earliest time for the next chunk

	waited time.Duration // total wait since the field was last reset
}

// maxBurstTime limits the burst after an idle period to this much time's worth of bytes.
const mostBurst = 50 * time.Millisecond

// wait blocks until a chunk of the given size may be sent.
func (p *pace) wait(ctx context.Context, bytes int) error {
	if p.rate == nil {
		return nil
	}
	rate := p.rate()
	if rate <= 0 {
		return nil
	}
	now := time.Now()
	if earliest := now.Add(-mostBurst); p.free.Before(earliest) {
		p.free = earliest
	}
	wait := p.free.Sub(now)
	p.free = p.free.Add(time.Duration(float64(bytes) / float64(rate) * float64(time.Second)))
	if wait <= 0 {
		return nil
	}
	p.waited += wait
	timer := time.NewTimer(wait)
	defer timer.Stop()
	select {
	case <-timer.C:
		return nil
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}
