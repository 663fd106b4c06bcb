package replica

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"testing"
	"time"

	"vmctl/store/bubbletest"
)

// pipe simulates a link of rate bytes per second that carries chunks in order of arrival.
type pipe struct {
	turn chan struct{} // a mutex would block synctest's clock
	rate int
	full int // bytes sent for full images
	all  int
}

func (p *pipe) write(bytes int, full bool) {
	p.turn <- struct{}{}
	defer func() { <-p.turn }()
	time.Sleep(time.Duration(bytes) * time.Second / time.Duration(p.rate))
	p.all += bytes
	if full {
		p.full += bytes
	}
}

// send simulates one transfer through a BandwidthArbiter and the link.
func (p *pipe) send(ctx context.Context, s *BandwidthArbiter, bulk bool, bytes int) error {
	const chunk = 256 << 10
	s.begin(bulk)
	defer s.end(bulk)
	for ; bytes > 0 && ctx.Err() == nil; bytes -= chunk {
		if err := s.waitForChunk(ctx, bulk, chunk); err != nil {
			return err
		}
		p.write(chunk, bulk)
	}
	return ctx.Err()
}

// TestFullImageDoesNotStarveDeltas has seven guests send 1.5 MiB per second over a 16 MiB/s link
// while another guest sends a full image. The full image may delay a delta only by its guaranteed
// share, an eighth of the deltas' bytes, and must use the remaining bandwidth.
func TestFullImageDoesNotStarveDeltas(t *testing.T) {
	for _, share := range []bool{false, true} {
		t.Run(fmt.Sprintf("share=%v", share), func(t *testing.T) {
			bubbletest.Test(t, func(t *testing.T) {
				var s *BandwidthArbiter
				if share {
					s = NewBandwidthArbiter()
				}
				ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
				defer cancel()
				p := &pipe{turn: make(chan struct{}, 1), rate: 16 << 20}
				var guests sync.WaitGroup
				for range 4 { // four senders simulate the buffering of one connection
					guests.Go(func() {
						for ctx.Err() == nil {
							_ = p.send(ctx, s, true, 64<<20)
						}
					})
				}
				var mu sync.Mutex
				var worst time.Duration
				deltas := 0
				for range 7 {
					guests.Go(func() {
						for ctx.Err() == nil {
							began := time.Now()
							if p.send(ctx, s, false, 1536<<10) == nil {
								mu.Lock()
								worst, deltas = max(worst, time.Since(began)), deltas+1
								mu.Unlock()
							}
							time.Sleep(time.Until(began.Add(time.Second)))
						}
					})
				}
				guests.Wait()
				t.Logf("%d deltas, the slowest %v; full images were %.0f %% of %d MiB", deltas, worst, 100*float64(p.full)/float64(p.all), p.all>>20)
				// The limit covers the seven deltas, the full images' eighth, leftover credit, and
				// two chunks per full image: one in flight, and one released by maxBulkWait, which
				// is shorter than a delta.
				bytes := 7*1536<<10*9/8 + maxBulkCredit + 4*2*256<<10
				if limit := time.Duration(bytes) * time.Second / time.Duration(p.rate); share != (worst <= limit) {
					t.Errorf("the slowest delta took %v, the limit is %v", worst, limit)
				}
				if busy := float64(p.all) / 30 / float64(p.rate); share && (busy < 0.95 || p.full < p.all/5) {
					t.Errorf("link utilization %.0f %%, full images got %d of %d MiB", 100*busy, p.full>>20, p.all>>20)
				}
			})
		})
	}
}

// TestFullImageGetsAnEighth checks that neither continuous deltas nor a hung delta can stop a full
// image.
func TestFullImageGetsAnEighth(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		s := NewBandwidthArbiter()
		ctx, cancel := context.WithTimeout(t.Context(), 60*time.Second)
		defer cancel()
		p := &pipe{turn: make(chan struct{}, 1), rate: 8 << 20}
		var guests sync.WaitGroup
		for range 3 {
			guests.Go(func() { _ = p.send(ctx, s, false, 1<<30) })
		}
		guests.Go(func() { _ = p.send(ctx, s, true, 1<<30) })
		guests.Wait()
		if part := float64(p.full) / float64(p.all); part < 0.09 || part > 0.16 {
			t.Errorf("the full image got %.0f %%", 100*part)
		}
		s.begin(false)
		began := time.Now()
		for range 10 {
			_ = s.waitForChunk(t.Context(), true, 256<<10)
		}
		if waited := time.Since(began); waited > 10*maxBulkWait || waited == 0 {
			t.Errorf("ten chunks waited %v for a stalled delta", waited)
		}
		ended, end := context.WithCancel(t.Context())
		end()
		if err := s.waitForChunk(ended, true, 1<<20); err != nil && !errors.Is(err, context.Canceled) {
			t.Error(err)
		}
	})
}

// TestRateLimiter checks that the limiter enforces its rate, also after an idle period and after a
// rate change.
func TestRateLimiter(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		rate := int64(0)
		p := rateLimiter{rate: func() int64 { return rate }}
		send := func(chunks int) time.Duration {
			began := time.Now()
			for range chunks {
				if err := p.wait(t.Context(), 100_000); err != nil {
					t.Fatal(err)
				}
			}
			return time.Since(began)
		}
		if took := send(1000); took != 0 {
			t.Errorf("sending without a limit took %v", took)
		}
		rate = 1_000_000
		for _, idle := range []time.Duration{0, time.Hour} {
			time.Sleep(idle)
			if took := send(101); took < 9900*time.Millisecond || took > 10*time.Second {
				t.Errorf("10 MB at 1 MB/s took %v", took)
			}
		}
		rate = 10_000_000
		if took := send(101); took < 900*time.Millisecond || took > 1100*time.Millisecond {
			t.Errorf("10 MB at 10 MB/s took %v", took)
		}
	})
}
