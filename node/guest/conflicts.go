package guest

import (
	"context"
	"fmt"

	"vmctl/node/model"
	"vmctl/node/operation"
	"vmctl/node/state"
)

// A Conflict returns an error if the guest's state rules out an operation. attempt, such as "resize a disk of", begins
// the message.
type Conflict func(ctx context.Context, g *Guest, attempt string) error

// RefuseIf returns the first of the conflicts that applies to the guest.
func (g *Guest) RefuseIf(ctx context.Context, attempt string, conflicts ...Conflict) error {
	for _, conflict := range conflicts {
		if err := conflict(ctx, g, attempt); err != nil {
			return err
		}
	}
	return nil
}

func refuse(g *state.Guest, attempt, reason string, args ...any) *model.Error {
	return model.Errorf(model.Conflict, "%s %s: %s", attempt, g.Name(), fmt.Sprintf(reason, args...))
}

// Frozen applies while the guest's lease has expired. Its QEMU would not respond. For the same reason, Frozen first waits for
// the disk mirrors after a restart of the agent.
func Frozen(ctx context.Context, g *Guest, attempt string) error {
	awaitAdoptedMirrors(ctx, g.Guest)
	if !g.IsFrozen(ctx) {
		return nil
	}
	return refuse(g.Guest, attempt, "it is frozen, because %s", g.WhyFrozen()).
		WithHint("It continues by itself when it has a lease again. `vmctl ha why %s` says what you can do.", g.Name())
}

// InUse returns a Conflict for a step that needs some resources only while it holds the step lock. It first cancels
// the background work that uses them, and ignores the operations that a request would wait for.
func InUse(resources operation.Resource) Conflict {
	return func(ctx context.Context, g *Guest, attempt string) error {
		return g.Operations.clearTheWay(attempt, operation.JobOf(ctx).ID, resources, func() {})
	}
}

// Streaming applies while an instant restore streams the guest's disks from a backup.
func Streaming(_ context.Context, g *Guest, attempt string) error {
	if op, found := g.OwnedOperations().Find(operation.OfKind(operation.InstantRestore)); found && !op.Committed {
		return errInTheWay(g.Guest, attempt, "", operation.Holder{Record: op})
	}
	return nil
}

// InTransition applies while the guest can be neither captured nor changed: it is Unavailable, or its disks are half restored.
func InTransition(ctx context.Context, g *Guest, attempt string) error {
	err := Unavailable(ctx, g, attempt)
	if now := g.State(); err == nil && now.HasHalfRestoredDisks() {
		return refuse(g.Guest, attempt, "its disks are half restored from snapshot %s", now.LocalState().Restore.Name).
			WithHint("Start the guest to finish that, or restore a snapshot with --discard-current.")
	}
	return err
}

// Unavailable applies while the guest is frozen, or waits for its memory or its storage. If the guest has just stopped,
// Unavailable first waits for the cleanup.
func Unavailable(ctx context.Context, g *Guest, attempt string) error {
	if err := Frozen(ctx, g, attempt); err != nil {
		return err
	}
	if err := g.WaitForExitHandling(ctx); err != nil {
		return err
	}
	switch now := g.State(); {
	case now.LocalState().PostCopy != nil:
		return refuse(g.Guest, attempt, "its memory is still arriving from node %s", now.LocalState().PostCopy.From).WithHint("Try again in a moment.")
	case now.DiskHealth().SharedLost != "":
		return refuse(g.Guest, attempt, "it waits for its shared storage: %s", now.DiskHealth().SharedLost)
	}
	return nil
}

// DisksUnsettled applies while a change of the guest's disks could be undone, or could come from a node that does not own them.
func DisksUnsettled(ctx context.Context, g *Guest, attempt string) error {
	// An agent that has just started must first adopt the guest's QEMU and get a lease.
	adopted, cancel := context.WithTimeout(context.Background(), settleTimeout)
	defer cancel()
	_ = g.Await(adopted, func(s *state.State) bool {
		return s.CheckedForLeftoverQEMU() && (!s.IsRunning() || s.LeaseDeadline() != 0)
	})
	switch now := g.State(); {
	case now.IsRunning() && !now.HasLease():
		return model.Errorf(model.Unsafe, "%s %s: %s that this node may run the guest", attempt, g.Name(), nobodyConfirms(g.Guest)).
			WithHint("See `vmctl ha why %s`.", g.Name())
	case !now.IsRunning() && now.PendingFailover() != nil: // the disk files have not been promoted from a replica yet
		return refuse(g.Guest, attempt, "the failover or switchover to this node has not finished").WithHint("Try again in a moment.")
	case !now.IsRunning() && now.ShouldRun():
		return refuse(g.Guest, attempt, "the guest is still starting").
			WithHint("Try again when the guest runs, or stop it first with `vmctl vm stop %s`.", g.Name())
	}
	return RestorePending(ctx, g, attempt)
}

// RestorePending applies while the guest's next start would install the hardware and the disks of a snapshot.
func RestorePending(_ context.Context, g *Guest, attempt string) error {
	now := g.State()
	if restore := now.PendingRestore(); restore != nil {
		return refuse(g.Guest, attempt, "the restore of snapshot %s is not finished", restore.Name).
			WithHint("Start the guest to finish it, or restore the snapshot again with --no-memory.")
	}
	return nil
}
