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
const connInfo = "host=" + lab.GuestAddr + " user=postgres dbname=postgres connect_timeout=30"

// keepalives are the libpq options that keep a client from waiting forever after its server
// crashes.
const keepalives = " keepalives_idle=2 keepalives_interval=1 keepalives_count=3"

func psql(ctx context.Context, l *lab.Lab, conn string, args ...string) *exec.Cmd {
	args = append([]string{"netns", "exec", l.SwitchNetNamespace(), "psql", "-X", "-q", "-A", "-t", "-v", "ON_ERROR_STOP=1", "-d", conn}, args...)
	return exec.CommandContext(ctx, "ip", args...)
}

// query runs SQL on a new connection and returns psql's output.
func query(ctx context.Context, l *lab.Lab, text string) (string, error) {
	out, err := psql(ctx, l, connInfo, "-c", text).CombinedOutput()
	if err != nil {
		err = fmt.Errorf("%s: %w: %s", text, err, out)
	}
	return string(out), err
}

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
	cmd := psql(ctx, c.lab, c.connInfo)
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
	for !c.isStopping() {
		var n int
		c.withLock(func() { c.lastTx++; n = c.lastTx })
		_, err := fmt.Fprintf(in, "begin;\nupdate account set n = %d where client = %d;\ninsert into done values (%d, %d);\ncommit;\n\\echo %d\n", n, c.id, c.id, n, n)
		var line string
		if err == nil {
			line, err = answers.ReadString('\n')
		}
		if err != nil {
			_ = in.Close()
			_, _ = io.Copy(io.Discard, out)
			if committed {
				c.withLock(func() { c.responses = append(c.responses, response{time.Now(), true}) })
			}
			return fmt.Errorf("the connection was closed: %w", cmd.Wait())
		}
		if got, _ := strconv.Atoi(line[:len(line)-1]); got != n {
			return fmt.Errorf("unexpected psql output %q after transaction %d", line, n)
		}
		now := time.Now()
		c.withLock(func() { c.responses = append(c.responses, response{now, false}); c.commits[n] = now })
		committed = true
	}
	_ = in.Close()
	return cmd.Wait()
}
