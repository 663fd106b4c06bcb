package snapshots

import (
	"context"
	"errors"
	"fmt"

	"vmctl/node/api"
	"vmctl/node/guest"
	"vmctl/node/operation"
)

// AddRecoverers says how interrupted restores, creations and exports are completed or undone.
func AddRecoverers(r guest.Recoverers, restorer *Restorer, cloner *Cloner) {
	r.OfGuest[operation.Restore] = guest.Recoverer{Recover: restorer.recoverRestore}
	onHost := guest.HostRecoverer{IsDue: cloner.isGuestDone, Recover: cloner.removeTemporarySnapshot, IsRoutine: true}
	for _, kind := range []operation.Kind{operation.Create, operation.Clone, operation.Import} {
		r.OfGuest[kind], r.OfHost[kind] = guest.Recoverer{IsDue: isCreationDue, Recover: cloner.completeCreation}, onHost
	}
	r.OfHost[operation.Export] = onHost
}

// recoverRestore recovers a restore. Its commit point is the write of the pending restore, which the guest's goroutine
// carries out. That write is void on another owner, unless the spec has been restored too.
func (r *Restorer) recoverRestore(ctx context.Context, g *guest.Guest, op operation.Record) (isCompleted bool, _ error) {
	now := g.State()
	pending := now.PendingRestore()
	if pending != nil && pending.Memory && op.Starts && !now.ShouldRun() {
		g.LockStep()
		defer g.UnlockStep()
		return true, gaveUp(r.power.StartGuest(ctx, g, false))
	}
	if !now.IsRunning() {
		g.Primary.Relocator.RemoveLeftoverFiles()
	}
	return op.Committed || pending != nil, nil
}

// isCreationDue lets the migration of a clone end first.
func isCreationDue(g *guest.Guest) bool {
	return guest.IsSettled(g) && g.State().Record().Migration == nil
}

// completeCreation starts a new guest if its command was to do so. A guest that has run since is left alone: it may have been
// stopped on purpose, and its disks would not fit the saved memory.
func (c *Cloner) completeCreation(ctx context.Context, g *guest.Guest, op operation.Record) (isCompleted bool, err error) {
	if op.Destination != "" {
		return c.recoverDelivery(ctx, g, op)
	}
	now := g.State()
	isUntouched := now.LocalState().Epoch == 0 && now.Epoch() == now.Record().Epoch && op.Node == c.Node
	switch pending := now.PendingRestore(); {
	case now.ShouldRun() || !isUntouched && pending == nil:
	case op.Resume != nil && pending == nil:
		_, err = c.resume(ctx, g, *op.Resume)
	case op.Resume != nil || op.Starts:
		_, err = c.power.Act(ctx, g.ID, api.Start, api.LifecycleOptions{Force: op.Force})
	}
	return true, gaveUp(err)
}

func gaveUp(err error) error {
	if err == nil {
		return nil
	}
	return fmt.Errorf("%w: %w", guest.ErrGaveUp, err)
}

// isGuestDone reports whether the guest that an operation has created needs its snapshot no more.
func (c *Cloner) isGuestDone(op operation.Record) bool {
	g := c.Guests.Get(op.Guest)
	return g == nil || !g.State().Record().Operations.Has(op.Is) || g.State().Owner() != "" && !g.IsOwner()
}

// removeTemporarySnapshot removes the snapshot that an operation has taken or fetched for itself.
func (c *Cloner) removeTemporarySnapshot(ctx context.Context, op operation.Record) (isCompleted bool, _ error) {
	if op.TemporarySnapshot == "" || !c.snapshots.Local.Exists() {
		return op.Committed, nil
	}
	_, list, err := c.snapshots.listLocal(ctx)
	for _, snap := range list {
		if (snap.ID == op.TemporarySnapshot || snap.Passing && snap.Name == op.TemporarySnapshot) && !c.snapshots.isInUse(snap) {
			err = errors.Join(err, c.snapshots.RemoveLocalCopy(ctx, snap.Key))
		}
	}
	return op.Committed, err
}

// PlanTemporarySnapshot stores that an operation is about to take a snapshot for itself, and returns the snapshot's name.
func PlanTemporarySnapshot(op *guest.HostOperation) (name string, _ error) {
	op.Record.TemporarySnapshot = fmt.Sprintf("%s-%s-%s", op.Record.Kind, op.Record.Started.Format("20060102-150405"), op.Record.ID)
	return op.Record.TemporarySnapshot, op.Store()
}
