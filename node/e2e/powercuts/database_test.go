//go:build long

package powercuts

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"vmctl/packaging/lab"
	"vmctl/packaging/lab/postgres"
	"vmctl/packaging/testguest"
	"vmctl/vm/wait"
)

const clients = 3

// ledger holds what the server has acknowledged, over all power cuts of a site.
type ledger struct {
	mu           sync.Mutex
	lastID       int
	acknowledged []int
}

func (l *ledger) nextID() int {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.lastID++
	return l.lastID
}

func (l *ledger) acknowledge(id int) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.acknowledged = append(l.acknowledged, id)
}

func (l *ledger) commits() []int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return slices.Clone(l.acknowledged)
}

// startClients starts clients that commit without a pause, and one that requests checkpoints, so that
// the server writes pages as well as its log. They reconnect until they are stopped.
func (s *site) startClients() (stop func()) {
	ctx, cancel := context.WithCancel(s.t.Context())
	var running sync.WaitGroup
	for range clients {
		running.Go(func() { s.repeat(ctx, 0, s.commit) })
	}
	running.Go(func() {
		s.repeat(ctx, 500*time.Millisecond, func(session *postgres.Session) error { return session.Exec("checkpoint") })
	})
	return func() { cancel(); running.Wait() }
}

// commit credits an account and records the transaction's ID. psql sends both in one request.
func (s *site) commit(session *postgres.Session) error {
	id := s.ledger.nextID()
	err := session.Exec(fmt.Sprintf(`update pgbench_accounts set abalance = abalance + 1 where aid = %d \; insert into done values (%d)`,
		1+id*7919%100_000, id))
	if err == nil {
		s.ledger.acknowledge(id)
	}
	return err
}

func (s *site) repeat(ctx context.Context, pause time.Duration, request func(*postgres.Session) error) {
	for ; ctx.Err() == nil; wait.Sleep(ctx, time.Second) {
		session, err := postgres.Connect(ctx, s.Lab, postgres.ConnInfo+postgres.Keepalives)
		if err != nil {
			continue
		}
		for request(session) == nil {
			wait.Sleep(ctx, pause)
		}
		_ = session.Close() // the power cut has broken it
	}
}

func (s *site) awaitCommits() {
	s.t.Helper()
	before := len(s.ledger.commits())
	s.must(lab.Eventually(s.t.Context(), waitTimeout, func() error {
		if n := len(s.ledger.commits()) - before; n < 5*clients {
			return fmt.Errorf("the clients have committed only %d times", n)
		}
		return nil
	}))
}

func (s *site) query(text string) string {
	s.t.Helper()
	ctx, cancel := context.WithTimeout(s.t.Context(), waitTimeout)
	defer cancel()
	out, err := postgres.Query(ctx, s.Lab, text)
	s.must(err)
	return strings.TrimSpace(out)
}

// checkCommits fails unless every acknowledged transaction is there, and every transaction is whole.
// It returns the number of the former.
func (s *site) checkCommits() int {
	s.t.Helper()
	credits, list, _ := strings.Cut(s.query("select (select sum(abalance) from pgbench_accounts), string_agg(id::text, ' ') from done"), "|")
	ids, present := strings.Fields(list), map[string]bool{}
	for _, id := range ids {
		present[id] = true
	}
	commits := s.ledger.commits()
	if lost := slices.DeleteFunc(slices.Clone(commits), func(id int) bool { return present[strconv.Itoa(id)] }); len(lost) > 0 {
		s.t.Fatalf("%d of %d acknowledged commits are lost: %v", len(lost), len(commits), lost)
	}
	if credits != strconv.Itoa(len(ids)) {
		s.t.Fatalf("%d transactions have left %s credits", len(ids), credits)
	}
	return len(commits)
}

func (s *site) amcheck(flags ...string) {
	s.t.Helper()
	ctx, cancel := context.WithTimeout(s.t.Context(), 2*waitTimeout)
	defer cancel()
	if out, err := postgres.Command(ctx, s.Lab, "pg_amcheck", append(flags, postgres.ConnInfo)...).CombinedOutput(); err != nil || len(out) > 0 {
		s.t.Fatalf("pg_amcheck: %v: %s", err, out)
	}
}

// checkWholeDatabase includes the catalogs, which the clients do not write to. That takes hundreds of
// round trips, so it ends the protection first.
func (s *site) checkWholeDatabase() {
	s.t.Helper()
	s.awaitProtected()
	s.vmctl("vm", "set", lab.GuestName, "--protection", "none")
	s.checkCommits()
	s.amcheck()
}

// checkFileSystem runs e2fsck on a copy of the disk of the paused guest.
func (s *site) checkFileSystem() {
	s.t.Helper()
	v := s.awaitGuest(isRunning)
	disk := filepath.Join(s.Dir, "disk")
	defer os.Remove(disk)
	s.vmctl("vm", "pause", lab.GuestName)
	if out, err := exec.CommandContext(s.t.Context(), "cp", v.Disks[0].Path, disk).CombinedOutput(); err != nil {
		s.t.Fatalf("copy the guest's disk: %v: %s", err, out)
	}
	s.vmctl("vm", "unpause", lab.GuestName)
	s.must(testguest.CheckFileSystem(s.t.Context(), disk))
}
