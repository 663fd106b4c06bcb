package guest

import (
	"context"
	"errors"
	"fmt"
	"time"

	"vmctl/node/events"
	"vmctl/node/state"
)

// exitGracePeriod is how long QEMU's exit may lag behind the closing of its connections.
const exitGracePeriod = 2 * time.Second

// awaitMemory waits for post-copy to finish, and records that all guest memory has arrived. If pages were lost, it kills the guest.
func (sv *supervisor) awaitMemory(ctx context.Context, m *state.Machine) {
	g := sv.guest
	if m.PostCopy == nil {
		if g.State().LocalState().PostCopy != nil {
			sv.recordMemoryArrived(ctx)
		}
		return
	}
	select {
	case <-m.PostCopy.Done():
	case <-ctx.Done():
		return
	}
	if err := m.PostCopy.Err(); err != nil {
		// The transfer also fails when QEMU exits, and that error arrives before the exit is seen.
		if !errors.Is(err, context.Canceled) && survivesGracePeriod(ctx, m) {
			m.PostCopyErr = err
			m.KillNow()
		}
		return
	}
	if err := m.ClosePostcopyStream(ctx); err != nil {
		g.Log.Info("cannot close QEMU's post-copy connection", "reason", err)
	}
	received, _ := m.PostCopy.Progress()
	sv.journal.Record(events.Info, "memory-arrived", g.Name(), fmt.Sprintf("all of the memory of %s is here now, %d MiB", g.Name(), received>>20))
	sv.recordMemoryArrived(ctx) // do this last, because it marks the migration as complete
}

// survivesGracePeriod reports whether QEMU is still running exitGracePeriod after its memory
// transfer failed.
func survivesGracePeriod(ctx context.Context, m *state.Machine) bool {
	select {
	case <-m.Done():
	case <-ctx.Done():
	case <-time.After(exitGracePeriod):
		return true
	}
	return false
}

func (sv *supervisor) recordMemoryArrived(ctx context.Context) {
	if err := sv.secondary.PostCopyEndpoint().FinishIncomingMigration(ctx); err != nil {
		sv.guest.Log.Warn("cannot record that post-copy has finished", "error", err)
	}
	sv.primary.OnMemoryArrived()
}
