package main

import (
	"context"
	"flag"
	"time"

	"vmctl/packaging/bench/results"
	"vmctl/packaging/bench/testbed"
	"vmctl/packaging/lab"
)

var (
	idleFlags = flag.NewFlagSet("idle", flag.ExitOnError)
	idleOut   = testbed.OutFlag(idleFlags)
)

// idleTime is the length of the measurement window.
const idleTime = 30 * time.Second

// runIdle measures the resident memory and CPU time of both agents, the witness and the guard while
// the pair runs one unprotected guest.
func runIdle(ctx context.Context) error {
	setup, err := testbed.Build(ctx)
	if err != nil {
		return err
	}
	return setup.Run(ctx, func(t *testbed.Testbed) error {
		if err := t.BootGuest(ctx); err != nil {
			return err
		}
		guard, err := lab.ParentPID(t.VM.PID)
		if err != nil {
			return err
		}
		names := []string{"agent of the owner", "agent of the partner", "witness", "guard"}
		pids := []int{t.Owner.AgentProcess().Pid, t.Peer.AgentProcess().Pid, t.Witness.AgentProcess().Pid, guard}
		before := make([]testbed.Usage, len(pids))
		for i, pid := range pids {
			if before[i], err = testbed.ReadUsage(pid); err != nil {
				return err
			}
		}
		time.Sleep(idleTime)
		table := results.New("idle", "process", "resident memory (MB)", "private memory (MB)", "CPU (% of a core)")
		for i, pid := range pids {
			now, err := testbed.ReadUsage(pid)
			if err != nil {
				return err
			}
			share := float64(now.CPU-before[i].CPU) / float64(idleTime)
			table.Add(names[i], results.Round(float64(now.VmRSS)/1e6, 1), results.Round(float64(now.RssAnon)/1e6, 1), results.Round(100*share, 2))
		}
		return testbed.WriteResults(*idleOut, table)
	})
}
