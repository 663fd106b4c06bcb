package replica

import (
	"context"
	"sync/atomic"
	"time"
)

// Progress is how far the checkpoint under way is, or the last one was.
type Progress struct {
	Bytes uint64 // sent in all, by every checkpoint
	Pages uint64 // of this one, that are out
	Of    uint64
}

// progress is written by the sender, read by anybody.
type progress struct{ bytes, pages, of atomic.Uint64 }

func (p *progress) begin(pages uint64) {
	p.pages.Store(0)
	p.of.Store(pages)
}

// Progress says how far the checkpoint under way is.
func (s *Sender) Progress() Progress {
	of := s.progress.of.Load()
	return Progress{Bytes: s.progress.bytes.Load(), Pages: min(s.progress.pages.Load(), of), Of: of}
}

// pace holds chunks back so that no more bytes a second are sent than allowed.
type pace struct {
	rate func() int64
	free time.Time // when the next chunk may go

	waited time.Duration // since this was last set to zero
}

// mostBurst is the time whose bytes may be sent at once after a rest.
const mostBurst = 50 * time.Millisecond

// wait waits until a chunk may be sent; now is the time it is asked at.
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
