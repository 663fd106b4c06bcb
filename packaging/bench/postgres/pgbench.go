package main

import (
	"bytes"
	"context"
	"fmt"
	"os/exec"
	"regexp"
	"strconv"
	"strings"
	"time"

	"vmctl/packaging/lab"
	"vmctl/packaging/lab/postgres"
)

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

func pgbenchCommand(ctx context.Context, l *lab.Lab, args ...string) *exec.Cmd {
	return postgres.Command(ctx, l, "pgbench", append(args, postgres.ConnInfo)...)
}

// warmCache reads pgbench's accounts table into the guest's page cache.
func warmCache(ctx context.Context, l *lab.Lab) error {
	_, err := postgres.Query(ctx, l, "select pg_prewarm(oid, 'read') from pg_class where relname like 'pgbench_accounts%'")
	return err
}

var tpsPattern = regexp.MustCompile(`tps = ([0-9.]+)`)

// throughput measures pgbench with no other clients.
func (p *pair) throughput(ctx context.Context, clients int) (s postgresSample, err error) {
	out, err := pgbenchCommand(ctx, p.lab, "--no-vacuum", fmt.Sprint("--client=", clients), fmt.Sprint("--time=", pgbenchTime.Seconds())).CombinedOutput()
	found := tpsPattern.FindSubmatch(out)
	if err != nil || found == nil {
		return s, fmt.Errorf("pgbench: %v: %s", err, out)
	}
	s = postgresSample{Level: p.level, Time: time.Now(), Clients: clients}
	s.TPS, err = strconv.ParseFloat(string(found[1]), 64)
	return s, err
}

// startPgbench starts pgbench and returns after its first commit.
func startPgbench(ctx context.Context, l *lab.Lab) (*pgbench, error) {
	if _, err := postgres.Query(ctx, l, "truncate pgbench_history"); err != nil {
		return nil, err
	}
	p := &pgbench{lab: l, deadline: time.Now().Add(pgbenchTime), cmd: pgbenchCommand(ctx, l, "--no-vacuum", "--client=2", fmt.Sprint("--time=", pgbenchTime.Seconds()))}
	p.cmd.Stdout, p.cmd.Stderr = &p.output, &p.output
	if err := p.cmd.Start(); err != nil {
		return nil, err
	}
	return p, lab.Eventually(ctx, waitTimeout, func() error {
		rows, err := p.historyRows(ctx)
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
func (p *pgbench) verify(ctx context.Context, s *postgresSample) error {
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
