package vm

import (
	"context"
	"errors"
	"fmt"
	"net"
	"sync"
	"time"
)

// redirectorSockets holds the sockets on which QEMU listens for one NIC. QEMU writes the NIC's
// outgoing frames to Out and reads released frames from In.
type Sockets struct{ Out, In string }

// OutputBuffer holds a guest's outgoing frames until their checkpoint is released. A new
// OutputBuffer is buffering.
type Gate struct {
	cards  []*card
	delays delays
	work   sync.WaitGroup
	once   sync.Once
	waits  chan time.Time // arrival time of the first frame without a checkpoint
	broken chan struct{}  // closed when a NIC's connection is lost
	why    error          // the reason for broken
}

// connectOutputBuffer connects to the redirector sockets of a guest's NICs and starts buffering.
func Join(ctx context.Context, cards []Sockets) (*Gate, error) {
	g := &Gate{broken: make(chan struct{}), waits: make(chan time.Time, 1)}
	for i, sockets := range cards {
		c, err := newCard(ctx, sockets, &g.delays, g.waits)
		if err != nil {
			return nil, errors.Join(fmt.Errorf("hold the output of network card %d: %w", i, err), g.Close())
		}
		g.cards = append(g.cards, c)
		g.work.Go(func() { g.lost(c.receive()) })
		g.work.Go(func() { g.lost(c.send()) })
	}
	return g, nil
}

// redirectorDialTimeout is how long QEMU may take to accept a connection.
const dialBound = 2 * time.Second

func outputDial(ctx context.Context, path string) (*net.UnixConn, error) {
	ctx, cancel := context.WithTimeout(ctx, dialBound)
	defer cancel()
	conn, err := (&net.Dialer{}).DialContext(ctx, "unix", path)
	if err != nil {
		return nil, err
	}
	return conn.(*net.UnixConn), nil
}

func (g *Gate) lost(err error) {
	g.once.Do(func() {
		g.why = err
		close(g.broken)
	})
}

// Broken returns a channel that is closed when a connection to QEMU is lost or the buffer is
// closed.
func (g *Gate) Broken() <-chan struct{} { return g.broken }

// Mark assigns all frames sent since the previous Mark to checkpoint n. The guest must be paused
// for that checkpoint.
func (g *Gate) Mark(n uint64) {
	for _, c := range g.cards {
		c.mark(n)
	}
	select {
	case <-g.waits:
	default:
	}
}

// Pending returns a channel that delivers the arrival time of the first frame buffered since the
// last Mark.
func (g *Gate) Waits() <-chan time.Time { return g.waits }

// Release sends the frames of checkpoint n and all earlier checkpoints.
func (g *Gate) Release(n uint64) {
	for _, c := range g.cards {
		c.release(n)
	}
}

// PassThrough sends all buffered frames and stops buffering. Call it only while no failover can
// roll the guest back.
func (g *Gate) Open() {
	for _, c := range g.cards {
		c.setOpen(true)
	}
}

// Flush calls PassThrough and waits until QEMU has read all frames, a connection is lost or ctx
// ends.
func (g *Gate) Flush(ctx context.Context) {
	g.Open()
	for _, c := range g.cards {
		for !c.empty() {
			select {
			case <-ctx.Done():
				return
			case <-g.broken:
				return
			case <-time.After(time.Millisecond):
			}
		}
	}
}

// Hold resumes buffering. The next checkpoint that a failover may use must be taken after this
// call.
func (g *Gate) Hold() {
	g.delays.forget()
	for _, c := range g.cards {
		c.setOpen(false)
	}
}

// Stats returns the bytes currently buffered and the total bytes dropped because the buffer was
// full.
func (g *Gate) Held() (held, dropped int64) {
	for _, c := range g.cards {
		h, d := c.waiting()
		held, dropped = held+h, dropped+d
	}
	return held, dropped
}

// Delay returns the median and the 99th percentile of recent buffering delays.
func (g *Gate) Delay() (median, p99 time.Duration) { return g.delays.quantiles() }

// Close drops the buffered frames. QEMU also drops all later frames for as long as its filters are
// installed.
func (g *Gate) Close() error {
	for _, c := range g.cards {
		c.close()
	}
	g.work.Wait()
	g.lost(net.ErrClosed) // without NICs, no connection would report the close
	return nil
}
