package service

import (
	"context"
	"errors"
	"os"
	"sync"

	"vmctl/node/api"
	"vmctl/node/guest"
	"vmctl/node/records"
	"vmctl/node/state"
	"vmctl/node/task"
	"vmctl/vm"
)

// Run finalizes the migrations of guests that this node owns, whichever node started them, until
// ctx is done. Guests are finalized concurrently, so none waits for another's disks to be flushed.
// Run also returns displaced disks to their users' files.
func (m *Migration) Keep(ctx context.Context) {
	var ending sync.Map // UUIDs being finalized
	var parts sync.WaitGroup
	defer parts.Wait()
	parts.Go(func() { (&DiskMover{Commands: m.Commands}).KeepReturning(ctx) })
	task.Every(ctx, settleMove, func() {
		for _, g := range m.Commands.Guests.List() {
			if !hasArrived(g.Now()) || m.isMoving(g.ID) {
				continue
			}
			if _, under := ending.LoadOrStore(g.ID, true); under {
				continue
			}
			parts.Go(func() {
				defer ending.Delete(g.ID)
				if err := m.giveBack(g); err != nil {
					g.Log.Warn("cannot end the move of the guest; vmctl tries again", "error", err)
				}
			})
		}
	})
}

// needsFinalizing reports whether a migration has ended with this node as the owner, so that the
// guest's own settings can be restored. That includes a guest that fails to start: the user could
// not otherwise change what keeps it from starting. It excludes a frozen guest, whose QEMU does not
// respond.
func hasArrived(now state.State) bool {
	if now.Record.Move == nil || !now.Mine() || now.Taking != nil || !now.Leased() {
		return false
	}
	fails := !now.Starting && (now.Failure != "" || now.Place.GaveUp != "")
	return now.Running() || !now.Wanted() || fails
}

// finalize ends a migration: it restores the guest's protection level and run state and clears the
// migration record.
func (m *Migration) giveBack(g *guest.Guest) error {
	// The source then deletes an unprotected guest's disks, so the copy here must be durable first.
	// Flush before taking the lock, so that other commands do not wait.
	before := g.Now()
	if made := before.Record.Move; made != nil && made.From != m.Commands.Node && made.Protection.Level == vm.ProtectNone {
		if err := flushDisks(g); err != nil {
			return err
		}
	}
	g.Op.Lock()
	defer g.Op.Unlock()
	now := g.Now()
	made := now.Record.Move
	if made == nil || !now.Mine() || now.Gone || now.Epoch != before.Epoch {
		return nil
	}
	if err := m.letGoOn(g, made); err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(context.Background(), moveAsk)
	defer cancel()
	single := made.Protection.Level == vm.ProtectNone
	if single {
		if err := m.unneeded(ctx, g, made.From); err != nil {
			return err
		}
	}
	return m.protectAs(ctx, g, func(r *records.Guest) {
		r.Spec.Protection, r.Move, r.Single = made.Protection, nil, single
		if made.From != m.Commands.Node && r.Spec.Recovery.Home == made.From && !made.Away {
			r.Spec.Recovery.Home = m.Commands.Node // the user chose this node
		}
	}, made.Protection.Level)
}

// resumeAfterMigration unpauses a guest that was paused for its migration, unless the user already
// has.
func (m *Migration) letGoOn(g *guest.Guest, made *records.Move) error {
	now := g.Now()
	if paused := now.Record.Paused; !made.Still || paused == nil || !*paused || !now.Running() {
		return nil
	}
	ctx, cancel := context.WithTimeout(context.Background(), moveAsk)
	defer cancel()
	_, err := m.Commands.setPaused(ctx, g, false)
	return err
}

// flushDisks syncs the guest's disk files to stable storage.
func flushDisks(g *guest.Guest) (err error) {
	for _, d := range g.Spec().Disks {
		file, failed := os.Open(g.Disk(d).Path)
		if failed == nil {
			failed = errors.Join(file.Sync(), file.Close())
		}
		err = errors.Join(err, failed)
	}
	return err
}

// awaitFinalized waits briefly until the migration of a guest that has just arrived here is
// finalized.
func awaitMoved(ctx context.Context, g *guest.Guest, node string) {
	ctx, cancel := context.WithTimeout(ctx, moveAsk)
	defer cancel()
	_ = g.Await(ctx, func(s *state.State) bool { return s.Record.Move == nil || s.Record.Move.From == node })
}

// refuseIfMigrating returns an error if the guest has a migration that is not finalized.
func refuseMoved(verb string, g *guest.Guest, node string) error {
	now := g.Now()
	made := now.Record.Move
	switch {
	case made == nil:
		return nil
	case made.From == node:
		return api.Errorf(api.Conflict, "%s %s: it is being moved to the other node", verb, g.Name()).WithHint("Try again when it is there.")
	case now.Failure != "": // resuming failed and will be retried
		return api.Errorf(api.Conflict, "%s %s: it was moved here, and does not continue yet: %s", verb, g.Name(), now.Failure).
			WithHint("First stop it with `vmctl vm stop %s`.", g.Name())
	}
	return api.Errorf(api.Conflict, "%s %s: its move to this node is being ended", verb, g.Name()).WithHint("Try again in a moment.")
}
