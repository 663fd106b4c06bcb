package guest

import (
	"context"
	"time"

	"vmctl/node/records"
	"vmctl/node/state"
	"vmctl/vm"
	"vmctl/vm/guard"
)

// StateQueryTimeout limits a query of a guest's run state. A frozen QEMU never responds.
const StateQueryTimeout = time.Second

// GuardClient queries the guard of a guest.
type GuardClient interface {
	QEMUPID() int
	Status(ctx context.Context) (guard.Status, error)
}

// IsFrozen reports whether the guard has frozen the guest, because its lease has expired.
func (g *Guest) IsFrozen(ctx context.Context) bool {
	m := g.State().Machine()
	return m != nil && isFrozenByGuard(ctx, m.Guard())
}

// WhyFrozen explains a guest for which IsFrozen is true.
func (g *Guest) WhyFrozen() string {
	return "its lease has ended: " + nobodyConfirms(g.Guest) + " that this node may run it"
}

func nobodyConfirms(g *state.Guest) string {
	return "neither " + g.DescribePartner() + " nor the witness confirms"
}

// isFrozenByGuard reports whether the guard has frozen its guest.
func isFrozenByGuard(ctx context.Context, client GuardClient) bool {
	ctx, cancel := context.WithTimeout(ctx, StateQueryTimeout)
	defer cancel()
	status, err := client.Status(ctx)
	return err == nil && status.Frozen
}

// RunStater is the part of a running QEMU that reports the guest's run state.
type RunStater interface {
	RunState(ctx context.Context) (vm.RunState, error)
	WithRunStateLock(ctx context.Context, f func(context.Context) error) error
}

// EffectiveRunState returns the run state as users see it: a guest that is paused only for a
// checkpoint counts as running. The returned state may be valid even with an error.
func EffectiveRunState(ctx context.Context, m RunStater) (runState vm.RunState, err error) {
	if runState, err = m.RunState(ctx); err != nil || runState != vm.StatePaused {
		return runState, err
	}
	err = m.WithRunStateLock(ctx, func(ctx context.Context) error {
		now, err := m.RunState(ctx)
		if err == nil {
			runState = now
		}
		return err
	})
	return runState, err
}

// KillIfStopping kills a guest that is being shut down and reports whether it did. It does not take
// the step lock, because the stop command holds that lock while it waits for the shutdown.
func KillIfStopping(ctx context.Context, g *Guest) bool {
	st := g.State()
	return st.IsRunning() && (!st.ShouldRun() || st.InPlannedStop()) && st.Machine().Kill(ctx) == nil
}

// The guest record, not QEMU's run state, says whether the user has paused a guest, because a
// failover may resume a checkpoint from before the pause.

// clearPaused removes the pause request from the guest record.
func clearPaused(g *state.Guest) error {
	if g.State().Record().Paused == nil {
		return nil
	}
	return g.UpdateRecord(func(r *records.Guest) { r.Paused = nil })
}

// StartTimeout is how long a start may take.
const StartTimeout = state.StartTimeout

func hasLease(g *state.Guest) bool {
	now := g.State()
	return now.HasLease()
}
