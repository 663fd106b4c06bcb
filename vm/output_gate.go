package vm

import (
	"context"
	"errors"
	"fmt"
	"net"
	"sync"
	"time"
)

// Sockets are where QEMU listens for one card: it writes what the card sends to Out, and
// reads what may leave from In.
type Sockets struct{ Out, In string }

// Gate holds the output of one guest. It begins closed.
type Gate struct {
	cards  []*card
	delays delays
	work   sync.WaitGroup
	once   sync.Once
	waits  chan time.Time // has since when something waits that belongs to no checkpoint yet
	broken chan struct{}  // closed when a card's connection is lost
	why    error          // of broken
}

// Join takes over the output of the cards.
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

// dial bounds how long QEMU may take to accept a connection.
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

// Broken is closed when a connection to QEMU is lost: it ended, or the gate was closed.
func (g *Gate) Broken() <-chan struct{} { return g.broken }

// Mark says that the guest stands still, and checkpoint n is being taken: all that it has
// sent belongs to that one or to an earlier one.
func (g *Gate) Mark(n uint64) {
	for _, c := range g.cards {
		c.mark(n)
	}
	select {
	case <-g.waits:
	default:
	}
}

// Waits tells since when something waits that was sent after the last Mark.
func (g *Gate) Waits() <-chan time.Time { return g.waits }

// Release lets out what belongs to checkpoint n and those before it.
func (g *Gate) Release(n uint64) {
	for _, c := range g.cards {
		c.release(n)
	}
}

// Open lets everything out at once, from here on: nobody can take the guest back to an
// earlier moment.
func (g *Gate) Open() {
	for _, c := range g.cards {
		c.setOpen(true)
	}
}

// Flush is Open, and waits until QEMU has taken everything, or ctx ends.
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

// Hold begins to hold. The checkpoint that counts next must be taken after it.
func (g *Gate) Hold() {
	g.delays.forget()
	for _, c := range g.cards {
		c.setOpen(false)
	}
}

// Held is what waits at present, and Dropped what found no room, in bytes.
func (g *Gate) Held() (held, dropped int64) {
	for _, c := range g.cards {
		h, d := c.waiting()
		held, dropped = held+h, dropped+d
	}
	return held, dropped
}

// Delay is how long frames were held lately: the middle one, and one in a hundred longer.
func (g *Gate) Delay() (median, p99 time.Duration) { return g.delays.quantiles() }

// Close drops what is held, and all that the guest sends as long as QEMU has its filter.
func (g *Gate) Close() error {
	for _, c := range g.cards {
		c.close()
	}
	g.work.Wait()
	g.lost(net.ErrClosed) // a gate without cards has no connection that would report it
	return nil
}
