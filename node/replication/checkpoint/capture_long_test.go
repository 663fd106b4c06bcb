//go:build long

package checkpoint

import (
	"context"
	"errors"
	"net"
	"sync"
	"testing"
	"time"

	"vmctl/vm/memory"
)

// TestCheckpointsOfABusyGuest checks that a guest with a high dirty rate has few pages copied
// during the pause, and that the replica receives the memory as of the pause.
func TestCheckpointsOfABusyGuest(t *testing.T) {
	const size = 32 << 20
	g := newFakeGuest(t, size, touch(1))
	p, dial := g.protect(t, nil)
	stream, _, _ := dial(t.Context())
	if _, err := p.sender.Attach(t.Context(), stream); err != nil {
		t.Fatal(err)
	}
	const interval = 4000 // pages written between two checkpoints
	for n := range 12 {
		for range interval {
			g.write(g.ram)
		}
		ctx, cancel := context.WithCancel(t.Context())
		var working sync.WaitGroup
		working.Go(func() { g.work(ctx) })
		report := g.checkpoint(t, p)
		cancel()
		working.Wait()
		g.requireReplicated(t)
		if n > 1 && report.PagesCopiedInPause > interval/2 {
			t.Errorf("checkpoint %d: %d pages copied in the pause, %d were written before it", n, report.PagesCopiedInPause, interval)
		}
	}
}

// slowConn limits writes to rate bytes per second.
type slowConn struct {
	net.Conn
	rate float64
}

func (c slowConn) Write(p []byte) (int, error) {
	time.Sleep(time.Duration(float64(len(p)) / c.rate * float64(time.Second)))
	return c.Conn.Write(p)
}

// TestSlowLinkLengthensTheInterval checks that a link slower than the guest's dirty rate lengthens
// the interval rather than the pause, and that no backlog builds up.
func TestSlowLinkLengthensTheInterval(t *testing.T) {
	const size, rate, wantReports = 8 << 20, 8 << 20, 4
	g := newFakeGuest(t, size, touch(20))
	for range size / memory.PageSize / 20 {
		g.write(g.ram)
	}
	p, dial := g.protect(t, func(c net.Conn) net.Conn { return slowConn{c, rate} })
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	var working sync.WaitGroup
	working.Go(func() { g.work(ctx) })
	var reports []Stats
	working.Go(func() {
		for ; len(reports) < wantReports && ctx.Err() == nil; time.Sleep(5 * time.Millisecond) {
			if last := p.LastCheckpoint(); last.Sequence != 0 && (len(reports) == 0 || last.Sequence != reports[len(reports)-1].Sequence) {
				reports = append(reports, last)
			}
		}
		cancel()
	})
	err := p.ReplicateOverLink(ctx, nil, dial, func() time.Duration { return 20 * time.Millisecond })
	cancel()
	working.Wait()
	if !errors.Is(err, context.Canceled) || len(reports) < wantReports || !g.running.Load() {
		t.Fatalf("%v, %d checkpoints, running %v", err, len(reports), g.running.Load())
	}
	var stopped, all time.Duration
	for i, r := range reports[1:] {
		gap := r.Time.Sub(reports[i].Time)
		if minGap := time.Duration(float64(reports[i].Bytes) / rate * float64(time.Second)); gap < minGap*9/10 {
			t.Errorf("sent %d bytes in %v, above the rate limit", reports[i].Bytes, gap)
		}
		stopped, all = stopped+r.Pause, all+gap
	}
	// If pages were sent during the pause, the guest would be paused nearly all the time.
	if stopped > all/2 {
		t.Errorf("the guest was paused for %v of %v", stopped, all)
	}
}
