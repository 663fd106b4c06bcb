package throttle

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"
)

// Errors with which a request is refused when its queue is full or its wait times out.
var (
	ErrClientLimit = errors.New("this client has too many requests in progress")
	ErrOverloaded  = errors.New("the agent has too many requests in progress")
)

// ConcurrencyLimit is a maximum number of simultaneous requests or connections, for one client and
// for all clients together.
type ConcurrencyLimit struct{ PerClient, Total int }

// fairSemaphore is a semaphore with a bounded queue that serves clients round-robin.
type fairSemaphore struct {
	Active, Queued ConcurrencyLimit
	Timeout        time.Duration // maximum wait in the queue

	mu             sync.Mutex
	clients        map[string]*client
	active, queued int
	turns          uint64
}

type client struct {
	active int
	queue  []chan struct{}
	turn   uint64 // position in the round-robin order; the client with the lowest is served next
}

// Enter waits for a slot for the named client. The caller must call leave to free the slot; leave
// is idempotent.
func (g *fairSemaphore) Enter(ctx context.Context, clientKey string) (leave func(), err error) {
	c, admitted, err := g.enqueue(clientKey)
	if err != nil {
		return nil, err
	}
	leave = sync.OnceFunc(func() {
		g.mu.Lock()
		defer g.mu.Unlock()
		c.active--
		g.active--
		g.forget(clientKey)
		g.admit()
	})
	timeout := time.NewTimer(g.Timeout)
	defer timeout.Stop()
	select {
	case <-admitted:
		return leave, nil
	case <-timeout.C:
	case <-ctx.Done():
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	if !g.withdraw(clientKey, c, admitted) {
		return leave, nil // the slot was granted just as the wait timed out or was cancelled
	}
	if ctx.Err() != nil {
		return nil, ctx.Err()
	}
	if c.active >= g.Active.PerClient {
		return nil, ErrClientLimit
	}
	return nil, ErrOverloaded
}

func (g *fairSemaphore) enqueue(name string) (c *client, admitted chan struct{}, err error) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.clients == nil {
		g.clients = map[string]*client{}
	}
	if c = g.clients[name]; c == nil {
		g.turns++
		c = &client{turn: g.turns}
		g.clients[name] = c
	}
	admitted = make(chan struct{})
	c.queue = append(c.queue, admitted)
	g.queued++
	if c.active < g.Active.PerClient {
		g.admit()
	}
	switch {
	case len(c.queue) > g.Queued.PerClient:
		err = ErrClientLimit
	case g.queued > g.Queued.Total:
		err = ErrOverloaded
	default:
		return c, admitted, nil
	}
	g.withdraw(name, c, admitted)
	return nil, nil, err
}

// admit gives the free slots to the next clients in turn. The caller holds g.mu.
func (g *fairSemaphore) admit() {
	for g.active < g.Active.Total && g.queued > 0 {
		var next *client
		for _, c := range g.clients {
			if len(c.queue) > 0 && c.active < g.Active.PerClient && (next == nil || c.turn < next.turn) {
				next = c
			}
		}
		if next == nil {
			return
		}
		close(next.queue[0])
		g.turns++
		next.queue, next.turn = next.queue[1:], g.turns
		next.active++
		g.active++
		g.queued--
	}
}

// withdraw removes a request from the queue and reports whether it was still queued. The caller
// holds g.mu.
func (g *fairSemaphore) withdraw(name string, c *client, admitted chan struct{}) bool {
	i := slices.Index(c.queue, admitted)
	if i < 0 {
		return false
	}
	c.queue = slices.Delete(c.queue, i, i+1)
	g.queued--
	g.forget(name)
	return true
}

func (g *fairSemaphore) forget(name string) {
	if c := g.clients[name]; c.active == 0 && len(c.queue) == 0 {
		delete(g.clients, name)
	}
}
