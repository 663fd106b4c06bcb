package main

import (
	"context"
	"flag"
	"fmt"
	"time"

	"vmctl/packaging/bench/testbed"
	"vmctl/packaging/lab"
)

var (
	idleFlags = flag.NewFlagSet("idle", flag.ExitOnError)
	idleOut   = testbed.OutFlag(idleFlags)
)

// idleTime is the length of the measurement window.
const idleTime = 30 * time.Second

var idleHead = testbed.Intro("Idle cluster", "bench",
	`A cluster of two nodes and a witness runs one unprotected Linux guest on node a. Leases are renewed five times per second.
The table shows resident memory (VmRSS) at the end of the run and CPU time (utime+stime) over `+idleTime.String()+`.
The private part is RssAnon. The rest is mostly pages of the binary, which all vmctl processes on a host share.`) +
	testbed.Header("process | resident memory, MB | private, MB | CPU, % of a core")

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
		names := []string{"agent of the owner", "agent of the peer", "witness", "guard"}
		pids := []int{t.Owner.AgentProcess().Pid, t.Peer.AgentProcess().Pid, t.Witness.AgentProcess().Pid, guard}
		before := make([]testbed.Usage, len(pids))
		for i, pid := range pids {
			if before[i], err = testbed.ReadUsage(pid); err != nil {
				return err
			}
		}
		time.Sleep(idleTime)
		page := idleHead
		for i, pid := range pids {
			now, err := testbed.ReadUsage(pid)
			if err != nil {
				return err
			}
			share := float64(now.CPU-before[i].CPU) / float64(idleTime)
			page += fmt.Sprintf("| %s | %.1f | %.1f | %.2f |\n", names[i], float64(now.VmRSS)/1e6, float64(now.RssAnon)/1e6, 100*share)
		}
		return testbed.WriteReport(*idleOut, page)
	})
}
