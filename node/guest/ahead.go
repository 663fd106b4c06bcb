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

// SwitchOverPostCopy transfers a running guest to the peer, which runs it before its memory has
// arrived. The peer already has the disks, so the guest boots from them if its memory is lost in
// transit. onPhase is called when the guest is paused, when the ownership transfer begins, and when
// the peer has become the owner.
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

// awaitMemory waits for post-copy to finish and reports whether all guest memory has arrived.
// Nothing may read the memory before then. If pages were lost, awaitMemory kills the guest.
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
		// The transfer also fails when QEMU exits, and that error arrives before the exit is seen.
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
	g.sayArrived(ctx) // must be last: the migration waits for this
	return true
}

// exitGracePeriod is how long QEMU's exit may lag behind the closing of its connections.
const endsBound = 2 * time.Second

// survivesGracePeriod reports whether QEMU is still running exitGracePeriod after its memory
// transfer failed.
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

// resumePostCopy resumes the memory transfer of an adopted guest. It must be called before the
// first QMP command, because QEMU may be blocked on a missing page. If complete is true there is
// nothing left to transfer, which the caller must confirm with verifyMemoryComplete.
func (g *Guest) feedOn(ctx context.Context, m *state.Machine) (fed bool, err error) {
	m.Memory, err = g.Standby.Ahead().PullOn(ctx, m.Guard().PID())
	if errors.Is(err, postcopy.ErrFed) { // the previous agent may not have recorded completion
		return true, nil
	}
	if err != nil && ctx.Err() == nil {
		m.KillNow()
		err = fmt.Errorf("the rest of the guest's memory cannot follow: %w", err)
	}
	return false, err
}

// verifyMemoryComplete kills an adopted guest that still misses pages although its transfer cannot
// be resumed, and returns an error in that case.
func hasMemory(ctx context.Context, m *state.Machine) error {
	all, err := m.HasMemory(ctx)
	for until := time.Now().Add(endsBound); err == nil && !all && time.Now().Before(until) && ctx.Err() == nil; { // QEMU may be placing the last pages
		task.Pause(ctx, endsBound/20)
		all, err = m.HasMemory(ctx)
	}
	if err == nil && !all {
		m.KillNow()
		err = errors.New("QEMU does not take the rest of the guest's memory any more")
	}
	return err
}

// handleLostMemory reports whether the guest was killed because post-copy failed, and if so
// arranges for it to boot. The restart policy does not apply, because the guest itself has not
// failed.
func (g *Guest) lostMemory(m *state.Machine) bool {
	now := g.Now()
	if m.Lost == nil || !now.Mine() || !now.Wanted() {
		return false
	}
	g.host.Journal.Record(events.Alarm, "memory-lost", g.Name(), fmt.Sprintf("%s boots from its disks, because its memory was lost in its migration: %v", g.Name(), m.Lost))
	g.host.Planner.Tell(scheduler.Ended{ID: ha.GuestID(g.ID)})
	return true
}
