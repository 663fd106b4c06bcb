package guest

import (
	"context"
	"errors"
	"fmt"
	"time"

	"vmctl/ha"
	"vmctl/ha/scheduler"
	"vmctl/migrate"
	"vmctl/node/events"
	"vmctl/node/records"
	"vmctl/node/replication"
	"vmctl/node/state"
	"vmctl/node/task"
	"vmctl/vm/postcopy"
)

// HandOverAhead gives a running guest to the peer, which runs it before its memory is
// there. The peer has its disks; a guest whose memory is lost on the way boots from them.
// enter hears when the guest stands still, when the peer is made its owner, and when it is.
func (g *Guest) HandOverAhead(ctx context.Context, enter func(migrate.Phase)) error {
	g.Op.Lock()
	defer g.Op.Unlock()
	ctx, cancel := context.WithTimeout(ctx, handBound)
	defer cancel()
	now := g.Now()
	m := now.Machine
	switch {
	case m == nil:
		return errors.New("it does not run")
	case g.host.Refusal() != nil:
		return g.host.Refusal()
	case now.Phase != state.Synced:
		return errors.New("its replica is not complete")
	}
	err := g.Protect.HandOverAhead(ctx, m, replication.Leaving{
		Stands: func() { enter(migrate.StopAndCopy) },
		Give: func(ctx context.Context) error {
			enter(migrate.Commitment)
			return g.Request(ctx, func(id uint64, guest ha.GuestID) ha.Event { return ha.Handover{ID: id, Guest: guest} })
		},
		Given: func() { enter(migrate.Activation) },
	})
	if err != nil {
		return err
	}
	g.Protect.Left(records.Moment{Epoch: m.Epoch})
	return g.awaitDown(ctx)
}

// awaitMemory waits until all of the guest's memory is here. Nobody may look at it
// before. A guest that has lost some is ended.
func (g *Guest) awaitMemory(ctx context.Context, m *state.Machine) (all bool) {
	if m.Memory == nil {
		g.sayArrived(ctx)
		return true
	}
	select {
	case <-m.Memory.Done():
	case <-ctx.Done():
		return false
	}
	if err := m.Memory.Err(); err != nil {
		// A QEMU that has ended is heard here first.
		if !errors.Is(err, context.Canceled) && g.outlives(ctx, m) {
			m.Lost = err
			m.KillNow()
		}
		return false
	}
	if err := m.EndFeed(ctx); err != nil {
		g.Log.Info("QEMU keeps the connection on which the guest's memory came", "reason", err)
	}
	came, _ := m.Memory.Progress()
	g.host.Journal.Record(events.Info, "memory-arrived", g.Name(), fmt.Sprintf("all of the memory of %s is here now, %d MiB", g.Name(), came>>20))
	g.sayArrived(ctx) // last: who moves the guest waits for that
	return true
}

// endsBound is how long the end of a QEMU may lag behind that of its connections.
const endsBound = 2 * time.Second

// outlives says whether QEMU goes on although nobody gives it memory any more.
func (g *Guest) outlives(ctx context.Context, m *state.Machine) bool {
	select {
	case <-m.Done():
	case <-ctx.Done():
	case <-time.After(endsBound):
		return true
	}
	return false
}

func (g *Guest) sayArrived(ctx context.Context) {
	if err := g.Standby.Ahead().Arrived(ctx); err != nil {
		g.Log.Warn("cannot store that all of the guest's memory is here", "error", err)
	}
}

// feedOn goes on with the memory of a guest that was found. It comes before the first
// word to QEMU, which may wait for a page. fed: nobody need, if hasMemory says so too.
func (g *Guest) feedOn(ctx context.Context, m *state.Machine) (fed bool, err error) {
	m.Memory, err = g.Standby.Ahead().PullOn(ctx, m.Guard().PID())
	if errors.Is(err, postcopy.ErrFed) { // perhaps the earlier agent has not stored that all of it is here
		return true, nil
	}
	if err != nil && ctx.Err() == nil {
		m.KillNow()
		err = fmt.Errorf("the rest of the guest's memory cannot follow: %w", err)
	}
	return false, err
}

// hasMemory ends a guest that was found, and that nobody gives the rest of its memory.
func hasMemory(ctx context.Context, m *state.Machine) error {
	all, err := m.HasMemory(ctx)
	for until := time.Now().Add(endsBound); err == nil && !all && time.Now().Before(until) && ctx.Err() == nil; { // it may be placing the last
		task.Pause(ctx, endsBound/20)
		all, err = m.HasMemory(ctx)
	}
	if err == nil && !all {
		m.KillNow()
		err = errors.New("QEMU does not take the rest of the guest's memory any more")
	}
	return err
}

// lostMemory says whether a guest ended because its memory did not come. It boots,
// whatever its restart policy says: it has not failed.
func (g *Guest) lostMemory(m *state.Machine) bool {
	now := g.Now()
	if m.Lost == nil || !now.Mine() || !now.Wanted() {
		return false
	}
	g.host.Journal.Record(events.Alarm, "memory-lost", g.Name(), fmt.Sprintf("%s boots from its disks, because its memory was lost in its migration: %v", g.Name(), m.Lost))
	g.host.Planner.Tell(scheduler.Ended{ID: ha.GuestID(g.ID)})
	return true
}
