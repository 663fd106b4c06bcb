package guest

import (
	"context"
	"errors"
	"fmt"
	"time"

	"vmctl/node/events"
	"vmctl/vm/guard"
	"vmctl/vm/wait"
)

// killLeftover kills a process of the guest that a previous agent left and that must not run here.
// reason is shown in the event log. killLeftover retries until ctx is done, because QEMU may be
// running behind an unresponsive guard.
func (g *Guest) killLeftover(ctx context.Context, reason string) {
	for reported := false; ; reported = true {
		err := g.tryKillLeftover(ctx, reason)
		if err == nil || ctx.Err() != nil {
			return
		}
		if !reported {
			g.host.Journal.Record(events.Alarm, "process-stays", g.Name(), fmt.Sprintf("a process of %s may still run on this node, although %s; it could not be killed: %v", g.Name(), reason, err))
		}
		wait.Sleep(ctx, time.Second)
	}
}

// tryKillLeftover makes one attempt to kill the QEMU process that a previous agent left. It returns
// nil if no process of the guest remains on this node.
func (g *Guest) tryKillLeftover(ctx context.Context, reason string) error {
	client, err := g.attachGuard(ctx)
	switch {
	case errors.Is(err, guard.ErrNoGuard):
		return nil
	case errors.Is(err, guard.ErrGone): // QEMU exited while no agent was running
		g.host.runner.CleanUpAfterExit(g.Guest)
		return nil
	case err != nil:
		return err
	}
	defer client.Close()
	statusCtx, cancel := context.WithTimeout(ctx, guardTimeout)
	defer cancel()
	status, statusErr := client.Status(statusCtx)
	if err := client.KillQEMUDirectly(); err != nil {
		return err
	}
	select {
	case <-client.Done():
	case <-ctx.Done():
		return ctx.Err()
	}
	if statusErr != nil || !status.Standby { // a leftover standby process never ran the guest
		g.host.Journal.Record(events.Warning, "process-ended", g.Name(), fmt.Sprintf("killed a process of %s that still ran on this node: %s", g.Name(), reason))
	}
	g.host.runner.CleanUpAfterExit(g.Guest)
	return nil
}
