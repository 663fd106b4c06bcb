package main

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"os/exec"
	"slices"
	"strconv"
	"sync"
	"time"

	"vmctl/node/e2e/lab"
)

// connInfo is the libpq connection string for reaching the database from the switch's namespace.
const server = "host=" + lab.GuestAddr + " user=postgres dbname=postgres connect_timeout=30"

// keepalives are the libpq options that keep a client from waiting forever after its server
// crashes.
const keepalives = " keepalives_idle=2 keepalives_interval=1 keepalives_count=3"

func psql(ctx context.Context, l *lab.Lab, server string, args ...string) *exec.Cmd {
	args = append([]string{"netns", "exec", l.SwitchNS(), "psql", "-X", "-q", "-A", "-t", "-v", "ON_ERROR_STOP=1", "-d", server}, args...)
	return exec.CommandContext(ctx, "ip", args...)
}

// query runs SQL on a new connection and returns psql's output.
func query(ctx context.Context, l *lab.Lab, text string) (string, error) {
	out, err := psql(ctx, l, server, "-c", text).CombinedOutput()
	if err != nil {
		err = fmt.Errorf("%s: %w: %s", text, err, out)
	}
	return string(out), err
}

// client commits transactions continuously through psql, and reconnects only when its connection
// breaks.
type client struct {
	id     int
	lab    *lab.Lab
	server string

	mu       sync.Mutex
	asked    int // number of the current or most recent transaction
	commits  map[int]time.Time
	signs    []sign // in chronological order
	stopping bool
}

// response is an observed reaction of the server: a commit, or the loss of the connection.
type sign struct {
	at    time.Time
	ended bool
}

// firstResponse returns the first response at or after since.
func (c *client) first(since time.Time) (first sign, ok bool) {
	c.note(func() {
		if i := slices.IndexFunc(c.signs, func(s sign) bool { return !s.at.Before(since) }); i >= 0 {
			first, ok = c.signs[i], true
		}
	})
	return first, ok
}

// run commits transactions until c.stopping is set or ctx is cancelled.
func (c *client) run(ctx context.Context) {
	for ctx.Err() == nil && !c.stops() {
		if err := c.connection(ctx); err != nil {
			time.Sleep(100 * time.Millisecond)
		}
	}
}

func (c *client) note(f func()) {
	c.mu.Lock()
	defer c.mu.Unlock()
	f()
}

func (c *client) stops() (stops bool) {
	c.note(func() { stops = c.stopping })
	return stops
}

// runSession commits transactions until the connection breaks or the client is stopped. Each
// transaction updates the client's own row, so an orphaned transaction leaves that row locked.
func (c *client) connection(ctx context.Context) error {
	cmd := psql(ctx, c.lab, c.server)
	in, err := cmd.StdinPipe()
	if err != nil {
		return err
	}
	out, err := cmd.StdoutPipe()
	if err != nil {
		return err
	}
	if err := cmd.Start(); err != nil {
		return err
	}
	answers, committed := bufio.NewReader(out), false
	for !c.stops() {
		var n int
		c.note(func() { c.asked++; n = c.asked })
		_, err := fmt.Fprintf(in, "begin;\nupdate account set n = %d where client = %d;\ninsert into done values (%d, %d);\ncommit;\n\\echo %d\n", n, c.id, c.id, n, n)
		var line string
		if err == nil {
			line, err = answers.ReadString('\n')
		}
		if err != nil {
			_ = in.Close()
			_, _ = io.Copy(io.Discard, out)
			if committed {
				c.note(func() { c.signs = append(c.signs, sign{time.Now(), true}) })
			}
			return fmt.Errorf("the connection has ended: %w", cmd.Wait())
		}
		if got, _ := strconv.Atoi(line[:len(line)-1]); got != n {
			return fmt.Errorf("psql says %q after transaction %d", line, n)
		}
		now := time.Now()
		c.note(func() { c.signs = append(c.signs, sign{now, false}); c.commits[n] = now })
		committed = true
	}
	_ = in.Close()
	return cmd.Wait()
}
