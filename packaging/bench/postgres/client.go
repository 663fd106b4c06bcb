package main

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"vmctl/packaging/lab"
	"vmctl/packaging/lab/postgres"
)

// client commits transactions continuously through psql, and reconnects only when its connection
// breaks.
type client struct {
	id       int
	lab      *lab.Lab
	connInfo string

	mu        sync.Mutex
	lastTx    int // number of the current or most recent transaction
	commits   map[int]time.Time
	responses []response // in chronological order
	stopping  bool
}

// response is an observed reaction of the server: a commit, or the loss of the connection.
type response struct {
	at           time.Time
	disconnected bool
}

// firstResponse returns the first response at or after since.
func (c *client) firstResponse(since time.Time) (first response, ok bool) {
	c.withLock(func() {
		if i := slices.IndexFunc(c.responses, func(s response) bool { return !s.at.Before(since) }); i >= 0 {
			first, ok = c.responses[i], true
		}
	})
	return first, ok
}

// run commits transactions until c.stopping is set or ctx is cancelled.
func (c *client) run(ctx context.Context) {
	for ctx.Err() == nil && !c.isStopping() {
		if err := c.runSession(ctx); err != nil {
			time.Sleep(100 * time.Millisecond)
		}
	}
}

func (c *client) withLock(f func()) {
	c.mu.Lock()
	defer c.mu.Unlock()
	f()
}

func (c *client) isStopping() (stops bool) {
	c.withLock(func() { stops = c.stopping })
	return stops
}

// runSession commits transactions until the connection breaks or the client is stopped. Each
// transaction updates the client's own row, so an orphaned transaction leaves that row locked.
func (c *client) runSession(ctx context.Context) error {
	session, err := postgres.Connect(ctx, c.lab, c.connInfo)
	if err != nil {
		return err
	}
	for committed := false; !c.isStopping(); committed = true {
		var n int
		c.withLock(func() { c.lastTx++; n = c.lastTx })
		err := session.Exec(fmt.Sprintf("begin;\nupdate account set n = %d where client = %d;\ninsert into done values (%d, %d);\ncommit", n, c.id, c.id, n))
		now := time.Now()
		if err != nil {
			if committed {
				c.withLock(func() { c.responses = append(c.responses, response{now, true}) })
			}
			return errors.Join(err, session.Close())
		}
		c.withLock(func() { c.responses = append(c.responses, response{now, false}); c.commits[n] = now })
	}
	return session.Close()
}
