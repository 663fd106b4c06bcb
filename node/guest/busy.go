package guest

import (
	"cmp"
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"vmctl/node/model"
	"vmctl/node/replication/mirror"
	"vmctl/node/state"
)

// This file is the one place that knows whether a guest is busy, and with what. Other packages lock and reserve a
// guest only through it.

// operations is what this agent is doing with a guest. What outlasts the agent is in the guest's state.
type operations struct {
	lock         sync.Mutex // the operation lock, which serializes the steps of commands
	migrating    atomic.Bool
	changingPair atomic.Bool
	resync       atomic.Pointer[backgroundJob] // see BeginBackgroundResync

	disksMu          sync.Mutex
	areDisksReserved bool
	relocation       *backgroundJob // what has reserved the disks, if a user's command may cancel it
}

// backgroundJob is work that vmctl has started by itself, and that gives way to a user's command.
type backgroundJob struct {
	cancel context.CancelFunc
	done   chan struct{}
}

// stop cancels the job, if there is one, and waits for it to end.
func (j *backgroundJob) stop() {
	if j != nil {
		j.cancel()
		<-j.done
	}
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

// TryReserveDisks keeps other snapshots, backups, restores and relocations off the guest's disks until ReleaseDisks, and
// reports whether the disks were free. It first cancels a background relocation.
func (g *Guest) TryReserveDisks() bool {
	g.CancelBackgroundRelocation()
	return g.operations.reserveDisks(nil)
}

// TryReserveDisksPreemptibly is like TryReserveDisks for a background relocation. cancel is called when a user's command
// needs the disks.
func (g *Guest) TryReserveDisksPreemptibly(cancel context.CancelFunc) bool {
	return g.operations.reserveDisks(&backgroundJob{cancel, make(chan struct{})})
}

func (o *operations) reserveDisks(relocation *backgroundJob) bool {
	o.disksMu.Lock()
	defer o.disksMu.Unlock()
	if o.areDisksReserved {
		return false
	}
	o.areDisksReserved, o.relocation = true, relocation
	return true
}

// ReleaseDisks ends a reservation of the disks.
func (g *Guest) ReleaseDisks() {
	o := &g.operations
	o.disksMu.Lock()
	defer o.disksMu.Unlock()
	if o.relocation != nil {
		close(o.relocation.done)
	}
	o.areDisksReserved, o.relocation = false, nil
}

// AreDisksReserved reports whether an operation has reserved the guest's disks.
func (g *Guest) AreDisksReserved() bool {
	g.operations.disksMu.Lock()
	defer g.operations.disksMu.Unlock()
	return g.operations.areDisksReserved
}

// CancelBackgroundRelocation cancels the holder of a preemptible reservation, and waits until it has released the disks.
func (g *Guest) CancelBackgroundRelocation() {
	g.operations.disksMu.Lock()
	relocation := g.operations.relocation
	g.operations.disksMu.Unlock()
	relocation.stop()
}

// BeginBackgroundResync blocks starts of a stopped guest, and returns a function that resyncs its replica and
// then lifts the block. That function calls onSynced before it does so. It is nil if the guest is not stopped.
// The caller must hold the operation lock during this call, but not during the resync.
func (g *Guest) BeginBackgroundResync(ctx context.Context, onSynced func() error) (run func() error) {
	if g.State().MigratingOffline() || !g.BeginOfflineMigration() {
		return nil
	}
	ctx, cancel := context.WithCancel(ctx)
	resync := &backgroundJob{cancel, make(chan struct{})}
	g.operations.resync.Store(resync)
	return func() error {
		defer close(resync.done)
		defer g.operations.resync.Store(nil)
		defer g.EndOfflineMigration()
		defer cancel()
		if err := g.Primary.ResyncStoppedGuest(ctx, func(mirror.State) {}); err != nil {
			return cmp.Or(ctx.Err(), err)
		}
		return onSynced()
	}
}

// CancelBackgroundResync makes such a resync give way to a user's operation, and waits until it has.
func (g *Guest) CancelBackgroundResync() { g.operations.resync.Load().stop() }

// TryBlockStarts keeps a stopped guest from starting until UnblockStarts, so that its disks can be migrated. It
// reports false if the guest runs or is about to. It first cancels a background resync.
func (g *Guest) TryBlockStarts() bool {
	g.CancelBackgroundResync()
	return g.BeginOfflineMigration()
}

// UnblockStarts ends what TryBlockStarts has begun.
func (g *Guest) UnblockStarts() { g.EndOfflineMigration() }

// IsChangingPair reports whether the guest is between two seats. Its lease records have no protection
// level meanwhile, so they do not report it as unprotected.
func (g *Guest) IsChangingPair() bool { return g.operations.changingPair.Load() }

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

// HasOperationInProgress reports whether a guest's state shows a migration, failover, restore, start or planned stop.
// Background work waits for those to end. Unlike a Conflict, it cancels nothing.
func HasOperationInProgress(now state.State) bool {
	isMigrating := now.Record().Migration != nil || now.LocalState().PostCopy != nil || now.MigratingOffline()
	return isMigrating || now.PendingFailover() != nil || now.PendingRestore() != nil || now.InPlannedStop() || now.Starting()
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
	return g.refusal(attempt, "it is frozen, because %s", g.WhyFrozen()).
		WithHint("It continues by itself when it has a lease again. `vmctl ha why %s` says what you can do.", g.Name())
}

func (g *Guest) errMigrating(attempt string) *model.Error {
	destination := g.DescribePartner()
	if migration := g.State().Record().Migration; migration != nil && migration.From != g.host.Name {
		destination = "node " + g.host.Name
	}
	return g.refusal(attempt, "it is being migrated to %s", destination).WithHint("Try again when the migration has finished.")
}

// Migrating applies until a migration from or to this node is finalized.
func Migrating(_ context.Context, g *Guest, attempt string) error {
	g.CancelBackgroundResync()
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
	if g.CancelBackgroundResync(); !g.State().MigratingOffline() {
		return nil
	}
	return g.errMigrating(attempt).WithHint("Try again when the migration has finished, or cancel the running `vmctl migrate` first.")
}

// DisksReserved applies while another operation uses the guest's disks.
func DisksReserved(_ context.Context, g *Guest, attempt string) error {
	if g.CancelBackgroundRelocation(); !g.AreDisksReserved() {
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
	g.CancelBackgroundResync()
	switch now := g.State(); {
	case now.Record().Migration != nil:
		return g.errMigrating(attempt)
	case now.LocalState().PostCopy != nil:
		return g.refusal(attempt, "its memory is still arriving from node %s", now.LocalState().PostCopy.From).WithHint("Try again in a moment.")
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
	g.CancelBackgroundResync()
	switch now := g.State(); {
	case now.MigratingOffline():
		return MigratingOffline(ctx, g, attempt)
	case now.IsRunning() && !now.HasLease():
		return model.Errorf(model.Unsafe, "%s %s: %s that this node may run the guest", attempt, g.Name(), g.nobodyConfirms()).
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
