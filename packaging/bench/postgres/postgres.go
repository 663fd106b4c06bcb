package postgres

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"math/rand/v2"
	"os"
	"strings"
	"sync"
	"time"

	"vmctl/packaging/bench/testbed"
	"vmctl/packaging/lab"
	"vmctl/packaging/lab/postgres"
)

// Flags are the benchmark's flags.
var Flags = flag.NewFlagSet("postgres", flag.ExitOnError)

var (
	samples = testbed.NewSamples[sample](Flags)
	rounds  = Flags.Int("rounds", 20, "power cuts with ft; there are half as many partitions, and a quarter as many power cuts with resume and restart")
	level   = Flags.String("level", "", "measure only this protection level")
)

// numClients is the number of concurrent psql clients.
const numClients = 4

var (
	links          = []int{0, 1000} // limit of the owner's link in Mbit/s, if any
	levels         = []string{"none", "restart", "resume", "ft"}
	faults         = []fault{{"resume", false}, {"ft", false}, {"ft", true}, {"restart", false}}
	pgbenchClients = []int{4, 32}
)

// fault is a power cut of the owner of a guest with this protection level, or a partition that leaves it only its clients.
type fault struct {
	level     string
	partition bool
}

// server has 13 million accounts in 1.9 GiB.
var server = postgres.Server{Scale: 130, DiskMiB: 3 << 10, Settings: []string{"shared_buffers=512MB", "max_wal_size=256MB"}}

// Run measures the throughput at each protection level, and then injects the faults.
func Run(ctx context.Context) error {
	return testbed.InTempDir("", "vmctl-postgres-", func(dir string) error {
		setup, err := testbed.Build(ctx)
		root, rootErr := os.Getwd()
		if err = errors.Join(err, rootErr); err != nil {
			return err
		}
		setup.GuestRAM, setup.Files.Initrd = 4<<30, setup.Files.GuestAgentInitrd
		if setup.Files, err = server.BootFiles(ctx, root, dir, setup.Files); err != nil {
			return err
		}
		return samples.MeasureAndReport(func() error {
			return setup.Run(ctx, func(t *testbed.Testbed) error { return (&pair{Testbed: t}).measure(ctx) })
		}, report)
	})
}

// pair is a testbed that runs the PostgreSQL guest.
type pair struct {
	*testbed.Testbed
	level   string
	clients []*client
}

// measure takes the faults at level restart last, because a reboot empties the guest's page cache.
func (p *pair) measure(ctx context.Context) error {
	if err := p.boot(ctx); err != nil {
		return err
	}
	if err := p.measureThroughput(ctx); err != nil {
		return err
	}
	for _, f := range faults {
		if *level != "" && *level != f.level || *rounds == 0 {
			continue
		}
		if err := p.measureFault(ctx, f); err != nil {
			return fmt.Errorf("with --protection %s: %w", f.level, err)
		}
	}
	return nil
}

// boot starts the server, creates the clients' tables and reads pgbench's accounts into the guest's page cache.
func (p *pair) boot(ctx context.Context) error {
	if err := p.CreateGuest(ctx, "--memory", "4G", "--append", lab.GuestKernelCmdline()+" guest.agent=1", "--protection", "ft"); err != nil {
		return err
	}
	if err := p.protect(ctx, "none"); err != nil { // the guest keeps the hardware of its first level
		return err
	}
	if err := p.awaitServer(ctx); err != nil {
		return err
	}
	for id := range numClients {
		p.clients = append(p.clients, &client{id: id + 1, lab: p.Lab, commits: map[int]time.Time{}})
	}
	const tables = "create table account as select client, 0 as n from generate_series(1, %d) client; create table done (client int, n int)"
	if err := p.exec(ctx, fmt.Sprintf(tables, numClients)); err != nil {
		return err
	}
	return p.exec(ctx, "select pg_prewarm(oid, 'read') from pg_class where relname like 'pgbench_accounts%'")
}

// exec runs SQL on a new connection.
func (p *pair) exec(ctx context.Context, sql string) error {
	_, err := postgres.Query(ctx, p.Lab, sql)
	return err
}

func (p *pair) awaitServer(ctx context.Context) error {
	return lab.Eventually(ctx, testbed.Timeout, func() error { return p.exec(ctx, "select 1") })
}

// protect sets the guest's protection level and waits until the level is in effect.
func (p *pair) protect(ctx context.Context, level string, flags ...string) error {
	p.level = level
	for _, c := range p.clients {
		if c.connInfo = postgres.ConnInfo; level == "restart" { // a rebooted server cannot reset connections that it has forgotten
			c.connInfo += postgres.Keepalives
		}
	}
	if level == "resume" { // package durable measures the default
		flags = append(flags, "--durable=false")
	}
	return p.Protect(ctx, level, flags...)
}

// measureThroughput runs one guest through the protection levels, on each link.
func (p *pair) measureThroughput(ctx context.Context) error {
	for _, l := range levels {
		if *level != "" && *level != l && l != "none" {
			continue
		}
		if err := p.protect(ctx, l); err != nil {
			return err
		}
		for _, link := range links {
			if link > 0 {
				if err := p.Owner.LimitBandwidth(ctx, link*1e6); err != nil {
					return err
				}
			}
			for _, n := range pgbenchClients {
				s, err := p.throughput(ctx, n)
				s.Link = link
				if err == nil {
					fmt.Printf("%s, %s, %d clients: %.1f transactions a second\n", l, testbed.LinkName(link), n, s.TPS)
					err = samples.Record(s)
				}
				if err != nil {
					return fmt.Errorf("throughput with --protection %s: %w", l, err)
				}
			}
		}
		if err := p.Owner.RemoveBandwidthLimit(ctx); err != nil {
			return err
		}
	}
	return nil
}

func (p *pair) measureFault(ctx context.Context, f fault) error {
	level, n, flags := f.level, (*rounds+3)/4, []string(nil)
	if level == "ft" {
		if n, flags = *rounds, []string{"--fast-failover"}; f.partition {
			n = (n + 1) / 2
		}
	}
	if err := p.protect(ctx, level, flags...); err != nil {
		return err
	}
	for round := range n {
		s, err := p.measureFailover(ctx, f.partition)
		if err != nil {
			return fmt.Errorf("round %d: %w", round, err)
		}
		if err := samples.Record(s); err != nil {
			return err
		}
		fmt.Printf("%s, round %d: down %.1f s, %d connections reset, the last after %.1f s, "+
			"the others committed within %.1f s, %d rows locked, %d of %d commits lost, up to %.2f s before the cut\n",
			level, round, s.Away, s.Ended, s.Hang, s.Commit, s.Locked, s.Lost, s.Commits, s.Since)
	}
	return nil
}

// measureFailover cuts the owner's power, or its links to the peer and the witness, while the clients commit.
// It records the effect on their connections, locks and commits.
func (p *pair) measureFailover(ctx context.Context, partition bool) (s sample, err error) {
	if err := p.AwaitCheckpoint(ctx); err != nil {
		return s, err
	}
	if err := p.Await(ctx, testbed.Protected(p.level)); err != nil {
		return s, err
	}
	var running sync.WaitGroup
	for _, c := range p.clients {
		c.stopping, c.responses = false, nil
		running.Go(func() { c.run(ctx) })
	}
	defer running.Wait()
	defer p.stopClients()
	if err := lab.Eventually(ctx, testbed.Timeout, p.checkClientsActive); err != nil {
		return s, err
	}
	var background *pgbench
	if p.level != "restart" {
		if background, err = p.startPgbench(ctx); err != nil {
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
	if p.Swap(); partition {
		return s, p.HealFaults(ctx)
	}
	return s, p.Peer.PowerOn(ctx)
}

// strike cuts the owner's power, or its links to the peer and the witness.
func (p *pair) strike(ctx context.Context, partition bool) error {
	if !partition {
		return errors.Join(p.Owner.UnplugNetwork(ctx), p.Owner.PowerCut(ctx)) // its kernel falls silent with its processes
	}
	return errors.Join(p.Partition(ctx, p.Witness, p.Owner), p.Partition(ctx, p.Peer, p.Owner))
}

// framesFromOldCopy returns how many frames the guest's tap on the former owner has passed, or 0 if that host is off.
func (p *pair) framesFromOldCopy(ctx context.Context, partition bool) (int, error) {
	if !partition {
		return 0, nil
	}
	taps, err := p.Owner.TapDevices(ctx)
	if err != nil || len(taps) != 1 {
		return 0, errors.Join(fmt.Errorf("the former owner has the taps %q, want one", taps), err)
	}
	frames, err := p.Owner.GuestFramesSent(ctx)
	return int(frames), err
}

// waitRecovered returns the time at which the guest resumed from its checkpoint or, at level
// restart, at which the rebooted server first responded.
func (p *pair) waitRecovered(ctx context.Context, cut time.Time) (recovered time.Time, err error) {
	if p.level == "restart" {
		err := p.awaitServer(ctx)
		return time.Now(), err
	}
	err = lab.Eventually(ctx, testbed.Timeout, func() error {
		resumed, err := p.ResumedSince(ctx, cut)
		recovered = resumed.Running
		return err
	})
	return recovered, err
}

// measureStalls records in s how long after the recovery the clients waited for either a connection
// reset or their next commit.
func (p *pair) measureStalls(ctx context.Context, recovered time.Time, s *sample) error {
	return lab.Eventually(ctx, testbed.Timeout, func() error {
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
		err := p.exec(ctx, fmt.Sprintf("set lock_timeout = '2s'; select * from account where client = %d for update", c.id))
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
func (p *pair) countLostCommits(ctx context.Context, s *sample) error {
	out, err := postgres.Query(ctx, p.Lab, "select client, n from done")
	if err != nil {
		return err
	}
	present := map[[2]int]bool{}
	for line := range strings.Lines(out) {
		var id, n int
		if _, err := fmt.Sscanf(line, "%d|%d", &id, &n); err != nil {
			return err
		}
		present[[2]int{id, n}] = true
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
	return p.exec(ctx, "truncate done")
}
