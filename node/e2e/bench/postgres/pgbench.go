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

	"vmctl/node/e2e/lab"
)

// pgbenchTime is how long it runs in a round: from before the cut until after the takeover.
const pgbenchTime = 15 * time.Second

// pgbench is PostgreSQL's own, with its usual transaction. It gives up when a connection breaks.
type pgbench struct {
	lab  *lab.Lab
	cmd  *exec.Cmd
	ends time.Time
	said bytes.Buffer
}

func pgbenchCommand(ctx context.Context, l *lab.Lab, args ...string) *exec.Cmd {
	return exec.CommandContext(ctx, "ip", append(append([]string{"netns", "exec", l.SwitchNS(), "pgbench"}, args...), server)...)
}

func pgbenchTables(ctx context.Context, l *lab.Lab) error {
	if out, err := pgbenchCommand(ctx, l, "--initialize", "--init-steps=dtGp").CombinedOutput(); err != nil {
		return fmt.Errorf("make the tables of pgbench: %w: %s", err, out)
	}
	return nil
}

// startPgbench returns once it has committed.
func startPgbench(ctx context.Context, l *lab.Lab) (*pgbench, error) {
	if _, err := query(ctx, l, "truncate pgbench_history"); err != nil {
		return nil, err
	}
	p := &pgbench{lab: l, ends: time.Now().Add(pgbenchTime), cmd: pgbenchCommand(ctx, l, "--no-vacuum", "--client=2", fmt.Sprint("--time=", pgbenchTime.Seconds()))}
	p.cmd.Stdout, p.cmd.Stderr = &p.said, &p.said
	if err := p.cmd.Start(); err != nil {
		return nil, err
	}
	return p, lab.Eventually(ctx, patience, func() error {
		rows, err := p.rows(ctx)
		if err == nil && rows == 0 {
			err = fmt.Errorf("pgbench has not committed")
		}
		return err
	})
}

func (p *pgbench) rows(ctx context.Context) (int, error) {
	out, err := query(ctx, p.lab, "select count(*) from pgbench_history")
	if err != nil {
		return 0, err
	}
	return strconv.Atoi(strings.TrimSpace(out))
}

var processed = regexp.MustCompile(`number of transactions actually processed: (\d+)`)

// judge waits for its end, and adds what it knows to be committed, and what of that the server lacks.
func (p *pgbench) judge(ctx context.Context, s *Sample) error {
	err := p.cmd.Wait()
	found := processed.FindSubmatch(p.said.Bytes())
	if err != nil || found == nil {
		return fmt.Errorf("pgbench: %v: %s", err, &p.said)
	}
	if s.Time.After(p.ends) {
		return fmt.Errorf("pgbench had ended before the cut: the machine is too slow")
	}
	s.Pgbench, _ = strconv.Atoi(string(found[1])) // digits
	rows, err := p.rows(ctx)
	s.Commits, s.Lost = s.Commits+s.Pgbench, s.Lost+max(0, s.Pgbench-rows)
	return err
}
