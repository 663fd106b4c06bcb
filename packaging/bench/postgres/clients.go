package postgres

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os/exec"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"vmctl/packaging/bench/testbed"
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
		const transaction = "begin;\nupdate account set n = %d where client = %d;\ninsert into done values (%d, %d);\ncommit"
		err := session.Exec(fmt.Sprintf(transaction, n, c.id, c.id, n))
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

// checkClientsActive returns an error until every client has committed five times.
func (p *pair) checkClientsActive() (err error) {
	for _, c := range p.clients {
		c.withLock(func() {
			if len(c.responses) < 5 {
				err = fmt.Errorf("client %d has committed %d times", c.id, len(c.responses))
			}
		})
	}
	return err
}

func (p *pair) stopClients() {
	for _, c := range p.clients {
		c.withLock(func() { c.stopping = true })
	}
}

// pgbenchTime is how long pgbench runs in a round. The run must span the power cut and the
// failover.
const pgbenchTime = 15 * time.Second

// pgbench is a running pgbench process with the default transaction. It aborts when a connection
// breaks.
type pgbench struct {
	lab      *lab.Lab
	cmd      *exec.Cmd
	deadline time.Time
	output   bytes.Buffer
}

func (p *pair) pgbenchCommand(ctx context.Context, clients int) *exec.Cmd {
	duration := fmt.Sprint("--time=", pgbenchTime.Seconds())
	return postgres.Command(ctx, p.Lab, "pgbench", "--no-vacuum", fmt.Sprint("--client=", clients), duration, postgres.ConnInfo)
}

var tpsPattern = regexp.MustCompile(`tps = ([0-9.]+)`)

// throughput measures pgbench with no other clients.
func (p *pair) throughput(ctx context.Context, clients int) (s sample, err error) {
	out, err := p.pgbenchCommand(ctx, clients).CombinedOutput()
	found := tpsPattern.FindSubmatch(out)
	if err != nil || found == nil {
		return s, fmt.Errorf("pgbench: %v: %s", err, out)
	}
	s = sample{Level: p.level, Time: time.Now(), Clients: clients}
	s.TPS, err = strconv.ParseFloat(string(found[1]), 64)
	return s, err
}

// startPgbench starts pgbench and returns after its first commit.
func (p *pair) startPgbench(ctx context.Context) (*pgbench, error) {
	if err := p.exec(ctx, "truncate pgbench_history"); err != nil {
		return nil, err
	}
	b := &pgbench{lab: p.Lab, deadline: time.Now().Add(pgbenchTime), cmd: p.pgbenchCommand(ctx, 2)}
	b.cmd.Stdout, b.cmd.Stderr = &b.output, &b.output
	if err := b.cmd.Start(); err != nil {
		return nil, err
	}
	return b, lab.Eventually(ctx, testbed.Timeout, func() error {
		rows, err := b.historyRows(ctx)
		if err == nil && rows == 0 {
			err = fmt.Errorf("pgbench has not committed")
		}
		return err
	})
}

func (p *pgbench) historyRows(ctx context.Context) (int, error) {
	out, err := postgres.Query(ctx, p.lab, "select count(*) from pgbench_history")
	if err != nil {
		return 0, err
	}
	return strconv.Atoi(strings.TrimSpace(out))
}

var processedPattern = regexp.MustCompile(`number of transactions actually processed: (\d+)`)

// verify waits for pgbench to exit. It adds to s the number of commits that were acknowledged to
// pgbench, and the number of those that the server has lost.
func (p *pgbench) verify(ctx context.Context, s *sample) error {
	err := p.cmd.Wait()
	found := processedPattern.FindSubmatch(p.output.Bytes())
	if err != nil || found == nil {
		return fmt.Errorf("pgbench: %v: %s", err, &p.output)
	}
	if s.Time.After(p.deadline) {
		return fmt.Errorf("pgbench finished before the power cut: the machine is too slow")
	}
	s.Pgbench, _ = strconv.Atoi(string(found[1])) // the pattern matches only digits
	rows, err := p.historyRows(ctx)
	s.Commits, s.Lost = s.Commits+s.Pgbench, s.Lost+max(0, s.Pgbench-rows)
	return err
}
