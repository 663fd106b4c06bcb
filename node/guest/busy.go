package guest

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"vmctl/node/model"
	"vmctl/node/state"
)

// This file is the one place that knows whether a guest is busy, and with what.

// operations is what this agent is doing with a guest. What outlasts the agent is in the guest's state.
type operations struct {
	lock      sync.Mutex // the operation lock, which serializes the steps of commands
	migrating atomic.Bool
}

// BeginOperation takes the guest's operation lock. A long operation holds it only for its decisive steps, and
// reserves the disks or begins a migration for the rest.
func (g *Guest) BeginOperation() { g.operations.lock.Lock() }

// TryBeginOperation is like BeginOperation, but reports false instead of waiting.
func (g *Guest) TryBeginOperation() bool { return g.operations.lock.TryLock() }

// EndOperation releases the operation lock.
func (g *Guest) EndOperation() { g.operations.lock.Unlock() }

// AwaitOperation waits for the holder of the operation lock.
func (g *Guest) AwaitOperation() {
	g.BeginOperation()
	g.EndOperation()
}

// TryReserveDisks keeps other snapshots, backups, restores and relocations off the guest's disks until ReleaseDisks.
func (g *Guest) TryReserveDisks() bool { return g.Primary.Relocator.TryReserveDisks() }

// TryReserveDisksPreemptibly is like TryReserveDisks for background work, which a user's command cancels.
func (g *Guest) TryReserveDisksPreemptibly(cancel context.CancelFunc) bool {
	return g.Primary.Relocator.TryReserveDisksPreemptibly(cancel)
}

// ReleaseDisks ends a reservation of the disks.
func (g *Guest) ReleaseDisks() { g.Primary.Relocator.ReleaseDisks() }

// AreDisksReserved reports whether an operation has reserved the guest's disks.
func (g *Guest) AreDisksReserved() bool { return g.Primary.Relocator.AreDisksReserved() }

// TryBeginMigration marks the guest as being migrated by this agent until EndMigration, unless it is already.
func (g *Guest) TryBeginMigration() bool { return g.operations.migrating.CompareAndSwap(false, true) }

// EndMigration ends what TryBeginMigration has begun.
func (g *Guest) EndMigration() { g.operations.migrating.Store(false) }

// IsMigrating reports whether this agent is migrating the guest.
func (g *Guest) IsMigrating() bool { return g.operations.migrating.Load() }

// IsBusy reports whether an operation, such as a snapshot, backup or disk relocation, is in progress.
func (g *Guest) IsBusy() bool {
	if !g.TryBeginOperation() {
		return true
	}
	g.EndOperation()
	return g.AreDisksReserved()
}

// A Conflict returns an error if the guest's state rules out an operation. attempt, such as "resize a disk of", begins
// the message. A Conflict first cancels the background work that would be in the way.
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

// Frozen applies while the guest's lease has expired. Its QEMU would not respond.
func Frozen(ctx context.Context, g *Guest, attempt string) error {
	if !g.IsFrozen(ctx) {
		return nil
	}
	return g.refusal(attempt, "it is frozen, because %s", ReasonNoLease).
		WithHint("It continues by itself when it has a lease again. `vmctl ha why %s` says what you can do.", g.Name())
}

func (g *Guest) errMigrating(attempt string) *model.Error {
	return g.refusal(attempt, "it is being migrated to the other node").WithHint("Try again when the migration has finished.")
}

// Migrating applies until a migration from or to this node is finalized.
func Migrating(_ context.Context, g *Guest, attempt string) error {
	g.Primary.CancelBackgroundResync()
	switch now := g.State(); {
	case now.Record().Migration == nil:
		return nil
	case now.Record().Migration.From == g.host.Name:
		return g.errMigrating(attempt)
	case now.FailureReason() != "": // resuming failed and will be retried
		return g.refusal(attempt, "it was migrated here, but has not resumed yet: %s", now.FailureReason()).
			WithHint("First stop it with `vmctl vm stop %s`.", g.Name())
	}
	return g.refusal(attempt, "its migration to this node is being finalized").WithHint("Try again in a moment.")
}

// MigratingOffline applies while the stopped guest's disks are copied to another node, and must not change.
func MigratingOffline(_ context.Context, g *Guest, attempt string) error {
	if g.Primary.CancelBackgroundResync(); !g.State().MigratingOffline() {
		return nil
	}
	return g.errMigrating(attempt).WithHint("Try again when the migration has finished, or cancel the running `vmctl migrate` first.")
}

// DisksReserved applies while another operation uses the guest's disks.
func DisksReserved(_ context.Context, g *Guest, attempt string) error {
	if g.Primary.Relocator.CancelBackgroundRelocation(); !g.AreDisksReserved() {
		return nil
	}
	return g.refusal(attempt, "its disks are in use by a snapshot, backup, export, restore or disk move").WithHint("Try again when that is done.")
}

// Streaming applies while an instant restore streams the guest's disks from a backup.
func Streaming(_ context.Context, g *Guest, attempt string) error {
	now := g.State()
	restore := now.Record().InstantRestore
	if restore == nil || restore.Complete {
		return nil
	}
	refusal := g.refusal(attempt, "its disks are still being streamed from backup target %s", restore.Target)
	if now.ShouldRun() {
		return refusal.WithHint("Try again when they are complete; `vmctl vm show %s` shows the progress.", g.Name())
	}
	return refusal.WithHint("The disks are streamed only while the guest runs: start it with `vmctl vm start %s`.", g.Name())
}

// InTransition applies while the guest can be neither captured nor changed: it is frozen, migrating, streaming its
// disks or waiting for its storage. If the guest has just stopped, InTransition first waits for the cleanup.
func InTransition(ctx context.Context, g *Guest, attempt string) error {
	if err := Frozen(ctx, g, attempt); err != nil {
		return err
	}
	if err := g.WaitForExitHandling(ctx); err != nil {
		return err
	}
	g.Primary.CancelBackgroundResync()
	switch now := g.State(); {
	case now.Record().Migration != nil:
		return g.errMigrating(attempt)
	case now.LocalState().PostCopy != nil:
		return g.refusal(attempt, "its memory is still arriving from the other node").WithHint("Try again in a moment.")
	case now.MigratingOffline():
		return MigratingOffline(ctx, g, attempt)
	case now.DiskHealth().SharedLost != "":
		return g.refusal(attempt, "it waits for its shared storage: %s", now.DiskHealth().SharedLost)
	}
	return Streaming(ctx, g, attempt)
}

// settleTimeout is how long a command waits for a state that is about to end, so that a script's next command is not refused.
const settleTimeout = 3 * time.Second

// DisksUnsettled applies while a change of the guest's disks could be undone, or could come from a node that does not own them.
func DisksUnsettled(ctx context.Context, g *Guest, attempt string) error {
	// An agent that has just started must first adopt the guest's QEMU and get a lease.
	adopted, cancel := context.WithTimeout(context.Background(), settleTimeout)
	defer cancel()
	_ = g.Await(adopted, func(s *state.State) bool {
		return s.CheckedForLeftoverQEMU() && (!s.IsRunning() || s.LeaseDeadline() != 0)
	})
	g.Primary.CancelBackgroundResync()
	switch now := g.State(); {
	case now.MigratingOffline():
		return MigratingOffline(ctx, g, attempt)
	case now.IsRunning() && !now.HasLease():
		return model.Errorf(model.Unsafe, "%s %s: neither the peer nor the witness confirms that this node may run the guest", attempt, g.Name()).
			WithHint("See `vmctl ha why %s`.", g.Name())
	case !now.IsRunning() && now.PendingFailover() != nil: // the disk files have not been promoted from a replica yet
		return g.refusal(attempt, "the failover or switchover to this node has not finished").WithHint("Try again in a moment.")
	case !now.IsRunning() && now.ShouldRun():
		return g.refusal(attempt, "the guest is still starting").
			WithHint("Try again when the guest runs, or stop it first with `vmctl vm stop %s`.", g.Name())
	case now.PendingRestore() != nil: // the next start would undo the change
		return g.refusal(attempt, "the restore of snapshot %s is not finished", now.PendingRestore().Name).
			WithHint("Start the guest to finish it, or restore the snapshot again with --no-memory.")
	}
	return Streaming(ctx, g, attempt)
}

// AwaitMigrationFinalized waits briefly if the guest has only just been migrated here. The caller must not hold the
// operation lock.
func (g *Guest) AwaitMigrationFinalized(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, settleTimeout)
	defer cancel()
	_ = g.Await(ctx, func(s *state.State) bool {
		return s.Record().Migration == nil || s.Record().Migration.From == g.host.Name
	})
}
