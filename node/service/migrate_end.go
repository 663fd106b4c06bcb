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

// Keep ends moves of this node's guests, made here or there, until ctx ends. None waits for
// another one's disks.
func (m *Migration) Keep(ctx context.Context) {
	var ending sync.Map // UUIDs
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

// hasArrived says whether a move has ended, here or there, and the guest is to get back what
// its user wants. One that does not start here needs that all the more: else nobody could
// change what keeps it from starting. A frozen one answers nobody.
func hasArrived(now state.State) bool {
	if now.Record.Move == nil || !now.Mine() || now.Taking != nil || !now.Leased() {
		return false
	}
	fails := !now.Starting && (now.Failure != "" || now.Place.GaveUp != "")
	return now.Running() || !now.Wanted() || fails
}

// giveBack has a guest be again what its user wants.
func (m *Migration) giveBack(g *guest.Guest) error {
	// The node that it has left deletes its disks then: what was written there has to be as
	// durable here. Whoever wants something of the guest does not wait for that.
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
			r.Spec.Recovery.Home = m.Commands.Node // where its user has put it
		}
	}, made.Protection.Level)
}

// letGoOn continues a guest that was paused to be moved. Its user may have done so already.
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

// flushDisks has the host's disks hold all that was written to the guest's.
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

// awaitMoved gives a guest that was moved here the moment until it has what its user wants.
func awaitMoved(ctx context.Context, g *guest.Guest, node string) {
	ctx, cancel := context.WithTimeout(ctx, moveAsk)
	defer cancel()
	_ = g.Await(ctx, func(s *state.State) bool { return s.Record.Move == nil || s.Record.Move.From == node })
}

// refuseMoved refuses what cannot be done to a guest while it is moved, and has not got back
// what its user wants.
func refuseMoved(verb string, g *guest.Guest, node string) error {
	now := g.Now()
	made := now.Record.Move
	switch {
	case made == nil:
		return nil
	case made.From == node:
		return api.Errorf(api.Conflict, "%s %s: it is being moved to the other node", verb, g.Name()).WithHint("Try again when it is there.")
	case now.Failure != "": // of its takeover, which is tried again
		return api.Errorf(api.Conflict, "%s %s: it was moved here, and does not continue yet: %s", verb, g.Name(), now.Failure).
			WithHint("First stop it with `vmctl vm stop %s`.", g.Name())
	}
	return api.Errorf(api.Conflict, "%s %s: its move to this node is being ended", verb, g.Name()).WithHint("Try again in a moment.")
}
