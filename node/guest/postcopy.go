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
	"vmctl/vm/postcopy"
	"vmctl/vm/wait"
)

// SwitchOverPostCopy transfers a running guest to the peer, which runs it before its memory has
// arrived. The peer already has the disks, so the guest boots from them if its memory is lost in
// transit. onPhase is called when the guest is paused, when the ownership transfer begins, and when
// the peer has become the owner.
func (g *Guest) SwitchOverPostCopy(ctx context.Context, onPhase func(migrate.Phase)) error {
	g.BeginOperation()
	defer g.EndOperation()
	ctx, cancel := context.WithTimeout(ctx, switchoverTimeout)
	defer cancel()
	st := g.State()
	m := st.Machine()
	switch {
	case m == nil:
		return errors.New("it does not run")
	case g.host.Peers.CheckAcceptsGuests(g.Primary.ReplicaNode()) != nil:
		return g.host.Peers.CheckAcceptsGuests(g.Primary.ReplicaNode())
	case st.ReplicationPhase() != state.Synced:
		return errors.New("its replica is not complete")
	}
	err := g.Primary.SwitchOverPostCopy(ctx, m, replication.PostCopyHooks{
		Paused: func() { onPhase(migrate.StopAndCopy) },
		TransferOwnership: func(ctx context.Context) error {
			onPhase(migrate.Commitment)
			return g.RequestFromLeaseCore(ctx, func(id uint64, guest ha.GuestID) ha.Event { return ha.Switchover{ID: id, Guest: guest} })
		},
		OnOwnershipTransferred: func() {
			g.Secondary.Shared.MarkHandedOver(records.SwitchoverPoint{Epoch: m.Epoch})
			onPhase(migrate.Activation)
		},
	})
	if err != nil {
		return err
	}
	g.Primary.RecordSwitchover(records.SwitchoverPoint{Epoch: m.Epoch})
	return g.waitForStop(ctx)
}

// awaitMemory waits for post-copy to finish and reports whether all guest memory has arrived.
// Nothing may read the memory before then. If pages were lost, awaitMemory kills the guest.
func (g *Guest) awaitMemory(ctx context.Context, m *state.Machine) (complete bool) {
	if m.PostCopy == nil {
		g.recordMemoryArrived(ctx)
		return true
	}
	select {
	case <-m.PostCopy.Done():
	case <-ctx.Done():
		return false
	}
	if err := m.PostCopy.Err(); err != nil {
		// The transfer also fails when QEMU exits, and that error arrives before the exit is seen.
		if !errors.Is(err, context.Canceled) && g.survivesGracePeriod(ctx, m) {
			m.PostCopyErr = err
			m.KillNow()
		}
		return false
	}
	if err := m.ClosePostcopyStream(ctx); err != nil {
		g.Log.Info("cannot close QEMU's post-copy connection", "reason", err)
	}
	received, _ := m.PostCopy.Progress()
	g.host.Journal.Record(events.Info, "memory-arrived", g.Name(), fmt.Sprintf("all of the memory of %s is here now, %d MiB", g.Name(), received>>20))
	g.recordMemoryArrived(ctx) // do this last, because it marks the migration as complete
	return true
}

// exitGracePeriod is how long QEMU's exit may lag behind the closing of its connections.
const exitGracePeriod = 2 * time.Second

// survivesGracePeriod reports whether QEMU is still running exitGracePeriod after its memory
// transfer failed.
func (g *Guest) survivesGracePeriod(ctx context.Context, m *state.Machine) bool {
	select {
	case <-m.Done():
	case <-ctx.Done():
	case <-time.After(exitGracePeriod):
		return true
	}
	return false
}

func (g *Guest) recordMemoryArrived(ctx context.Context) {
	if err := g.Secondary.PostCopyEndpoint().FinishIncomingMigration(ctx); err != nil {
		g.Log.Warn("cannot record that post-copy has finished", "error", err)
	}
}

// resumePostCopy continues the post-copy migration of a guest adopted from a previous agent. Call
// it before the first QMP command, because QEMU may be blocked on a missing page. complete is true
// if QEMU accepts no more pages; the caller must then call verifyMemoryComplete.
func (g *Guest) resumePostCopy(ctx context.Context, m *state.Machine) (complete bool, err error) {
	m.PostCopy, err = g.Secondary.PostCopyEndpoint().ResumeMemoryPull(ctx, m.Guard().QEMUPID())
	if errors.Is(err, postcopy.ErrStreamEnded) { // the previous agent may not have recorded completion
		return true, nil
	}
	if err != nil && ctx.Err() == nil {
		m.KillNow()
		err = fmt.Errorf("cannot resume the post-copy transfer of the guest's memory: %w", err)
	}
	return false, err
}

// verifyMemoryComplete checks that a QEMU that accepts no more post-copy pages has all of the
// guest's memory. If not, it kills the guest and returns an error.
func verifyMemoryComplete(ctx context.Context, m *state.Machine) error {
	complete, err := m.IsPostcopyComplete(ctx)
	for until := time.Now().Add(exitGracePeriod); err == nil && !complete && time.Now().Before(until) && ctx.Err() == nil; { // QEMU may be placing the last pages
		wait.Sleep(ctx, exitGracePeriod/20)
		complete, err = m.IsPostcopyComplete(ctx)
	}
	if err == nil && !complete {
		m.KillNow()
		err = errors.New("QEMU no longer accepts the rest of the guest's memory")
	}
	return err
}

// handleLostMemory reports whether the guest was killed because post-copy failed, and if so
// arranges for it to boot. The restart policy does not apply, because the guest itself has not
// failed.
func (g *Guest) handleLostMemory(m *state.Machine) bool {
	st := g.State()
	if m.PostCopyErr == nil || !st.IsOwner() || !st.ShouldRun() {
		return false
	}
	g.host.Journal.Record(events.Alarm, "memory-lost", g.Name(), fmt.Sprintf("%s boots from its disks, because its memory was lost in its migration: %v", g.Name(), m.PostCopyErr))
	g.host.Planner.Submit(scheduler.GuestExited{ID: ha.GuestID(g.ID)})
	return true
}
