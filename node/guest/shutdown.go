package guest

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"vmctl/node/operation"
	"vmctl/node/replication/mirror"
	"vmctl/node/state"
	"vmctl/node/task"
	"vmctl/vm"
	"vmctl/vm/qga"
	"vmctl/vm/wait"
)

// shutdownRetryDelay is the time between two requests to a guest agent that is absent or refuses.
const shutdownRetryDelay = 5 * time.Second

// ShutDown asks the guest to power off, and ends its QEMU after the timeout. It uses both the guest agent and the power
// button, because a guest may lack the first, and Windows often ignores the second.
func (g *Guest) ShutDown(ctx context.Context, m *state.Machine, timeout time.Duration) (vm.ShutdownResult, error) {
	if m.GuestClockSyncer != nil {
		stopAsking := task.Start(ctx, func(ctx context.Context) { g.keepAskingForShutdown(ctx, m) })
		defer stopAsking()
	}

	result, err := m.Shutdown(ctx, timeout)
	if err != nil {
		g.abandonedShutdown.Store(m)
	}
	return result, err
}

// keepAskingForShutdown repeats the request until the guest agent accepts it. The guest may be booting, or frozen for a snapshot.
func (g *Guest) keepAskingForShutdown(ctx context.Context, m *state.Machine) {
	for ctx.Err() == nil {
		err := m.GuestClockSyncer.WithExclusiveGuestAgent(ctx, g.askForShutdown)
		if err == nil {
			return
		}

		g.Log.Debug("the guest agent does not shut the guest down", "reason", err)
		wait.Sleep(ctx, shutdownRetryDelay)
	}
}

func (g *Guest) askForShutdown(ctx context.Context) error {
	agent, err := qga.Dial(ctx, g.Layout.GuestAgentSocket())
	if err != nil {
		return err
	}
	defer agent.Close()

	return agent.Shutdown(ctx)
}

// StopTimeoutWithin returns the guest's stop timeout, or less if ctx would not leave the reserve after it. The guest gets at
// least half of the remaining time.
func (g *Guest) StopTimeoutWithin(ctx context.Context, reserve time.Duration) time.Duration {
	timeout := g.Spec().StopTimeout()
	deadline, hasDeadline := ctx.Deadline()
	if !hasDeadline {
		return timeout
	}

	left := time.Until(deadline)
	return min(timeout, max(left-reserve, left/2, 0))
}

// AwaitExit waits until the agent has handled the exit of a QEMU.
func (g *Guest) AwaitExit(ctx context.Context, m *state.Machine) error {
	return g.Await(ctx, func(s *state.State) bool { return s.Machine() != m && !s.HandlingExit() })
}

// CompleteReplica makes sure that the partner could boot the guest with all of its writes, even after a power cut. The guest must
// be off, and unable to start.
func (g *Guest) CompleteReplica(ctx context.Context) error {
	g.Operations.CancelBackgroundWork()
	g.steps.lock()
	defer g.steps.unlock()

	now := g.State()
	switch {
	case now.PendingFailover() != nil || now.PendingRestore() != nil:
		return errors.New("a failover or a restore is not complete")
	case now.LocalState().DiskFailure != "":
		return errors.New("a disk has failed on this node")
	case !g.host.Peers.IsReachable(g.Primary.ReplicaNode()):
		return fmt.Errorf("%s does not answer", g.DescribePartner())
	}

	if g.isReplicaEligible(ctx) && !now.ShouldRun() {
		return nil
	}

	return g.Operations.do(ctx, Command{Kind: operation.Resync}, func(ctx context.Context, _ *Operation) error {
		err := DamagedImage(ctx, g, "copy")
		if err != nil {
			return err
		}

		// A replica that is in sync stays so, and is only flushed and relieved of its checkpoint.
		return g.Primary.ResyncStoppedGuest(ctx, func(mirror.State) {})
	})
}

// HasBootedSince reports whether this agent has booted the guest after the operation began.
func (g *Guest) HasBootedSince(op operation.Header) bool {
	bootedAt := g.bootedAt.Load()
	return bootedAt != nil && bootedAt.After(op.Started)
}

// BeginBackgroundResync blocks starts of a stopped guest, and returns a function that resyncs its replica and
// then lifts the block. That function calls onSynced before it does so. It is nil if the guest is not stopped, or is busy.
// It must be called within a step, and that function outside.
func (g *Guest) BeginBackgroundResync(ctx context.Context, onSynced func() error) (run func() error) {
	return g.Operations.BeginOfflineWork(ctx, operation.Resync, func(ctx context.Context) error {
		if err := DamagedImage(ctx, g, "copy"); err != nil {
			return err
		}
		if err := g.Primary.ResyncStoppedGuest(ctx, func(mirror.State) {}); err != nil {
			return cmp.Or(ctx.Err(), err)
		}
		return onSynced()
	})
}
