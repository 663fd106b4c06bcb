package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"strconv"
	"strings"
	"sync"
	"time"

	"vmctl/node/api"
	"vmctl/packaging/lab"
	"vmctl/packaging/lab/postgres"
)

// waitTimeout limits every wait for a host or the server.
const waitTimeout = 5 * time.Minute

// numClients is the number of concurrent psql clients.
const numClients = 4

// pair is a two-host lab that runs the PostgreSQL guest.
type pair struct {
	lab         *lab.Lab
	level       string
	uuid        string
	owner, peer *lab.Host
	clients     []*client
}

func newPair(ctx context.Context, binary string, files lab.GuestBootFiles) (_ *pair, err error) {
	l, err := lab.New(ctx, binary, func(string, ...any) {})
	if err != nil {
		return nil, err
	}
	p := &pair{lab: l, level: "none", owner: l.A, peer: l.B}
	defer func() {
		if err != nil {
			err = errors.Join(err, fmt.Errorf("the guest's console: %s", lab.LastLines([]byte(p.owner.SerialLogTail(p.uuid)), 5)), l.Close())
		}
	}()
	if err := errors.Join(l.MountHugePageTmpfsOnNodes(4<<30), l.FormCluster(ctx)); err != nil {
		return nil, err
	}
	v, err := l.A.CreateGuest(ctx, files, "--memory", "4G", "--append", lab.GuestKernelCmdline()+" guest.agent=1", "--protection", "ft")
	if err != nil {
		return nil, err
	}
	p.uuid = v.UUID
	if err := p.protect(ctx, "none"); err != nil { // the guest keeps the hardware of its first level
		return nil, err
	}
	tables := fmt.Sprintf("create table account as select client, 0 as n from generate_series(1, %d) client; create table done (client int, n int)", numClients)
	if err := lab.Eventually(ctx, waitTimeout, func() error { _, err := postgres.Query(ctx, l, "select 1"); return err }); err != nil {
		return nil, err
	}
	if _, err := postgres.Query(ctx, l, tables); err != nil {
		return nil, err
	}
	for id := range numClients {
		p.clients = append(p.clients, &client{id: id + 1, lab: l, commits: map[int]time.Time{}})
	}
	return p, warmCache(ctx, l)
}

// protect sets the guest's protection level and waits until the level is in effect.
func (p *pair) protect(ctx context.Context, level string, flags ...string) error {
	if _, err := p.owner.RunVmctl(ctx, append([]string{"vm", "set", lab.GuestName, "--protection", level}, flags...)...); err != nil {
		return err
	}
	p.level = level
	for _, c := range p.clients {
		if c.connInfo = postgres.ConnInfo; level == "restart" { // a rebooted server cannot reset connections that it has forgotten
			c.connInfo += postgres.Keepalives
		}
	}
	return p.waitProtected(ctx)
}

func (p *pair) waitProtected(ctx context.Context) error {
	_, err := p.owner.WaitForGuestState(ctx, waitTimeout, func(v api.VM) error {
		if p.level != "none" && v.Protection.Now != p.level {
			return fmt.Errorf("the guest's effective protection is still %q", v.Protection.Now)
		}
		return nil
	})
	return err
}

// measureFailover cuts the owner's power, or its links to the peer and the witness, while the clients commit.
// It records the effect on their connections, locks and commits.
func (p *pair) measureFailover(ctx context.Context, partition bool) (s postgresSample, err error) {
	if _, err := p.owner.WaitForGuestState(ctx, waitTimeout, lab.ReplicaSyncedSince(time.Now())); err != nil {
		return s, err
	}
	if err := p.waitProtected(ctx); err != nil {
		return s, err
	}
	var running sync.WaitGroup
	for _, c := range p.clients {
		c.stopping, c.responses = false, nil
		running.Go(func() { c.run(ctx) })
	}
	defer running.Wait()
	defer p.stopClients()
	if err := lab.Eventually(ctx, waitTimeout, p.checkClientsActive); err != nil {
		return s, err
	}
	var background *pgbench
	if p.level != "restart" {
		if background, err = startPgbench(ctx, p.lab); err != nil {
			return s, err
		}
	}
	time.Sleep(rand.N(2 * time.Second))
	s.Level, s.Partition, s.Time = p.level, partition, time.Now()
	if err := p.strike(ctx, partition); err != nil {
		return s, err
	}
	recovered, err := p.waitRecovered(ctx, s.Time)
	if err != nil {
		return s, err
	}
	framesBefore, err := p.framesFromOldCopy(ctx, partition)
	if err != nil {
		return s, err
	}
	s.Away = recovered.Sub(s.Time).Seconds()
	if err := p.measureStalls(ctx, recovered, &s); err != nil {
		return s, err
	}
	p.stopClients()
	running.Wait()
	switch p.level {
	case "ft":
		if err := background.verify(ctx, &s); err != nil {
			return s, err
		}
	case "resume": // pgbench's connections break, so it only provides load
		_ = background.cmd.Wait()
	}
	if s.Locked, err = p.countLockedRows(ctx); err != nil {
		return s, err
	}
	if err := p.countLostCommits(ctx, &s); err != nil {
		return s, err
	}
	frames, err := p.framesFromOldCopy(ctx, partition)
	if s.Frames = frames - framesBefore; err != nil {
		return s, err
	}
	if err := p.repair(ctx, partition); err != nil {
		return s, err
	}
	p.owner, p.peer = p.peer, p.owner
	return s, nil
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

// waitRecovered returns the time at which the guest resumed from its checkpoint or, at level
// restart, at which the rebooted server first responded.
func (p *pair) waitRecovered(ctx context.Context, cut time.Time) (recovered time.Time, err error) {
	if p.level == "restart" {
		err := lab.Eventually(ctx, waitTimeout, func() error { _, err := postgres.Query(ctx, p.lab, "select 1"); return err })
		return time.Now(), err
	}
	err = lab.Eventually(ctx, waitTimeout, func() error {
		err := p.peer.API().Events(ctx, api.EventFilter{VM: lab.GuestName, Since: cut}, func(e api.Event) error {
			if e.Kind == "guest-resumed" {
				recovered = e.Time.Time
			}
			return nil
		})
		if err == nil && recovered.IsZero() {
			err = errors.New("the guest was not resumed")
		}
		return err
	})
	return recovered, err
}

// measureStalls records in s how long after the recovery the clients waited for either a connection
// reset or their next commit.
func (p *pair) measureStalls(ctx context.Context, recovered time.Time, s *postgresSample) error {
	return lab.Eventually(ctx, waitTimeout, func() error {
		s.Ended, s.Hang, s.Commit = 0, 0, 0
		for _, c := range p.clients {
			first, ok := c.firstResponse(recovered)
			if !ok {
				return fmt.Errorf("client %d has had no response for %v", c.id, time.Since(recovered))
			}
			if waited := first.at.Sub(recovered).Seconds(); first.disconnected {
				s.Ended++
				s.Hang = max(s.Hang, waited)
			} else {
				s.Commit = max(s.Commit, waited)
			}
		}
		return nil
	})
}

// countLockedRows counts the rows that are still locked after all clients have exited.
func (p *pair) countLockedRows(ctx context.Context) (n int, err error) {
	for _, c := range p.clients {
		_, err := postgres.Query(ctx, p.lab, fmt.Sprintf("set lock_timeout = '2s'; select * from account where client = %d for update", c.id))
		switch {
		case err != nil && strings.Contains(err.Error(), "lock timeout"):
			n++
		case err != nil:
			return n, err
		}
	}
	return n, nil
}

// countLostCommits compares the commits acknowledged to the clients with the server's table, and
// records the result in s. It then clears the clients' lists and the table for the next round.
func (p *pair) countLostCommits(ctx context.Context, s *postgresSample) error {
	out, err := postgres.Query(ctx, p.lab, "select client, n from done")
	if err != nil {
		return err
	}
	present := map[[2]int]bool{}
	for line := range strings.Lines(out) {
		client, n, _ := strings.Cut(strings.TrimSpace(line), "|")
		id, idErr := strconv.Atoi(client)
		number, err := strconv.Atoi(n)
		if err = errors.Join(err, idErr); err != nil {
			return err
		}
		present[[2]int{id, number}] = true
	}
	for _, c := range p.clients {
		for n, at := range c.commits {
			s.Commits++
			if !present[[2]int{c.id, n}] {
				s.Lost++
				s.Since = max(s.Since, s.Time.Sub(at).Seconds())
			}
		}
		clear(c.commits)
	}
	_, err = postgres.Query(ctx, p.lab, "truncate done")
	return err
}
