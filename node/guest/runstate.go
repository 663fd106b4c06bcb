package guest

import (
	"context"
	"time"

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
	return "its lease has ended: " + g.nobodyConfirms() + " that this node may run it"
}

func (g *Guest) nobodyConfirms() string {
	return "neither " + g.DescribePartner() + " nor the third vote confirms"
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

// HasConfiguredProtection reports whether the user has configured protection for the guest. It
// ignores the temporary level used during a migration.
func (g *Guest) HasConfiguredProtection() bool {
	return g.State().Record().OwnProtection().Level != vm.ProtectNone
}

// RebootsOnSwitchover reports whether a switchover would lose the running guest's memory, because
// only its disks are replicated.
func (g *Guest) RebootsOnSwitchover() bool {
	now := g.State()
	return now.IsRunning() && now.Record().Spec.Protection.Level == vm.ProtectRestart
}

// IsPausedByUser reports whether the user has paused the guest.
func (g *Guest) IsPausedByUser() bool {
	paused := g.State().Record().Paused
	return paused != nil && *paused
}
