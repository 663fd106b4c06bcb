package replica

import (
	"context"
	"sync/atomic"
	"time"

	"vmctl/vm/wait"
)

// SendProgress is the progress of the current checkpoint, or of the last checkpoint if none is being
// sent.
type SendProgress struct {
	Bytes      uint64 // total sent by all checkpoints
	Pages      uint64 // pages of this checkpoint sent so far
	TotalPages uint64
}

// progress holds the counters of bytes and pages sent. The sender writes them, and any goroutine
// may read them.
type progress struct{ bytes, pages, total atomic.Uint64 }

func (p *progress) begin(pages uint64) {
	p.pages.Store(0)
	p.total.Store(pages)
}

// Progress returns the progress of the checkpoint that is being sent.
func (s *Sender) Progress() SendProgress {
	total := s.progress.total.Load()
	return SendProgress{Bytes: s.progress.bytes.Load(), Pages: min(s.progress.pages.Load(), total), TotalPages: total}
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
