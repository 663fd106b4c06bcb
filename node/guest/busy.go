package guest

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"vmctl/node/model"
	"vmctl/node/operation"
	"vmctl/node/replication/mirror"
	"vmctl/node/state"
	"vmctl/vm/wait"
)

// This file says whether a command may use a guest now. operations.go keeps operations apart.

// LockStep takes the guest's step lock. A long operation holds it only for its decisive steps.
func (g *Guest) LockStep() { g.operations.lock.Lock() }

// TryLockStep is like LockStep, but reports false instead of waiting.
func (g *Guest) TryLockStep() bool { return g.operations.lock.TryLock() }

// UnlockStep releases the step lock.
func (g *Guest) UnlockStep() { g.operations.lock.Unlock() }

// LockStepInBackground is like LockStep, but fails when ctx is done. The lock's holder may be waiting for the end of
// background work that it has cancelled.
func (g *Guest) LockStepInBackground(ctx context.Context) error {
	for !g.TryLockStep() {
		if !wait.Sleep(ctx, changePollInterval) {
			return context.Cause(ctx)
		}
	}
	return nil
}

// BeginBackgroundResync blocks starts of a stopped guest, and returns a function that resyncs its replica and
// then lifts the block. That function calls onSynced before it does so. It is nil if the guest is not stopped, or is busy.
// The caller must hold the step lock during this call, but not during the resync.
func (g *Guest) BeginBackgroundResync(ctx context.Context, onSynced func() error) (run func() error) {
	return g.BeginOfflineWork(ctx, operation.Resync, func(ctx context.Context) error {
		if err := DamagedImage(ctx, g, "copy"); err != nil {
			return err
		}
		if err := g.Primary.ResyncStoppedGuest(ctx, func(mirror.State) {}); err != nil {
			return cmp.Or(ctx.Err(), err)
		}
		return onSynced()
	})
}

// BeginOfflineWork is like BeginBackgroundResync, for any background work on the disks of a stopped guest.
func (g *Guest) BeginOfflineWork(ctx context.Context, kind operation.Kind, work func(context.Context) error) (run func() error) {
	ctx, op := g.TryAdmitInBackground(ctx, operation.Record{Kind: kind})
	if op == nil {
		return nil
	}
	if !g.BeginOfflineMigration() {
		op.End()
		return nil
	}
	return func() error {
		defer op.End()
		defer g.EndOfflineMigration()
		return work(ctx)
	}
}

// CancelBackgroundWork makes what vmctl has started by itself give way to a user's command, and waits until it has.
func (g *Guest) CancelBackgroundWork() {
	g.stopActive(func(op operation.Record) bool { return op.Kind.IsBackground() })
}

// IsChangingPair reports whether the guest is between two seats. Its lease records have no protection
// level meanwhile, so they do not report it as unprotected.
func (g *Guest) IsChangingPair() bool {
	return slices.ContainsFunc(g.Holders(), func(h operation.Holder) bool {
		return h.Kind == operation.MoveReplica && h.IsFinishing && !h.IsUnattended
	})
}

// IsMigrating reports whether a command on this node is migrating the guest.
func (g *Guest) IsMigrating() bool {
	return slices.ContainsFunc(g.Holders(), func(h operation.Holder) bool { return h.Kind == operation.Migrate && !h.IsUnattended })
}

// IsInUse reports whether an operation uses one of the resources.
func (g *Guest) IsInUse(resources operation.Resource) bool {
	return slices.ContainsFunc(g.Holders(), func(h operation.Holder) bool { return h.Uses&resources != 0 })
}

// IsBusy reports whether an operation, such as a snapshot, backup or disk relocation, is in progress.
func (g *Guest) IsBusy() bool {
	if !g.TryLockStep() {
		return true
	}
	g.UnlockStep()
	return g.IsInUse(operation.Disks)
}

// HasOperationInProgress reports whether a guest's state shows a migration, failover, restore, start or planned stop.
// Background work waits for those to end. Unlike a Conflict, it cancels nothing.
func HasOperationInProgress(now state.State) bool {
	isMigrating := now.Record().Migration != nil || now.LocalState().PostCopy != nil || now.MigratingOffline()
	return isMigrating || now.PendingFailover() != nil || now.PendingRestore() != nil || now.InPlannedStop() || now.Starting()
}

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

func (g *Guest) refusal(attempt, reason string, args ...any) *model.Error {
	return model.Errorf(model.Conflict, "%s %s: %s", attempt, g.Name(), fmt.Sprintf(reason, args...))
}

// Frozen applies while the guest's lease has expired. Its QEMU would not respond. For the same reason, Frozen first waits for
// the disk mirrors after a restart of the agent.
func Frozen(ctx context.Context, g *Guest, attempt string) error {
	if g.awaitAdoptedMirrors(ctx); !g.IsFrozen(ctx) {
		return nil
	}
	return g.refusal(attempt, "it is frozen, because %s", g.WhyFrozen()).
		WithHint("It continues by itself when it has a lease again. `vmctl ha why %s` says what you can do.", g.Name())
}

// InUse returns a Conflict for a step that needs some resources only while it holds the step lock. It first cancels
// the background work that uses them, and ignores the operations that a request would wait for.
func InUse(resources operation.Resource) Conflict {
	return func(ctx context.Context, g *Guest, attempt string) error {
		return g.clearTheWay(attempt, operation.JobOf(ctx).ID, resources, func() {})
	}
}

// Streaming applies while an instant restore streams the guest's disks from a backup.
func Streaming(_ context.Context, g *Guest, attempt string) error {
	if op, found := g.OwnedOperations().Find(operation.OfKind(operation.InstantRestore)); found && !op.Committed {
		return g.errInTheWay(attempt, "", operation.Holder{Record: op})
	}
	return nil
}

// InTransition applies while the guest can be neither captured nor changed: it is frozen, or waits for its memory or its
// storage. If the guest has just stopped, InTransition first waits for the cleanup.
func InTransition(ctx context.Context, g *Guest, attempt string) error {
	if err := Frozen(ctx, g, attempt); err != nil {
		return err
	}
	if err := g.WaitForExitHandling(ctx); err != nil {
		return err
	}
	switch now := g.State(); {
	case now.LocalState().PostCopy != nil:
		return g.refusal(attempt, "its memory is still arriving from node %s", now.LocalState().PostCopy.From).WithHint("Try again in a moment.")
	case now.DiskHealth().SharedLost != "":
		return g.refusal(attempt, "it waits for its shared storage: %s", now.DiskHealth().SharedLost)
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
		return model.Errorf(model.Unsafe, "%s %s: %s that this node may run the guest", attempt, g.Name(), g.nobodyConfirms()).
			WithHint("See `vmctl ha why %s`.", g.Name())
	case !now.IsRunning() && now.PendingFailover() != nil: // the disk files have not been promoted from a replica yet
		return g.refusal(attempt, "the failover or switchover to this node has not finished").WithHint("Try again in a moment.")
	case !now.IsRunning() && now.ShouldRun():
		return g.refusal(attempt, "the guest is still starting").
			WithHint("Try again when the guest runs, or stop it first with `vmctl vm stop %s`.", g.Name())
	}
	return RestorePending(ctx, g, attempt)
}

// RestorePending applies while the guest's next start would install the hardware and the disks of a snapshot.
func RestorePending(_ context.Context, g *Guest, attempt string) error {
	now := g.State()
	if restore := now.PendingRestore(); restore != nil {
		return g.refusal(attempt, "the restore of snapshot %s is not finished", restore.Name).
			WithHint("Start the guest to finish it, or restore the snapshot again with --no-memory.")
	}
	return nil
}
