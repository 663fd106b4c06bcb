package state

import (
	"context"
	"time"

	"vmctl/node/model"
	"vmctl/vm/specs"
)

// HasConfiguredProtection reports whether the user has configured protection for the guest. It
// ignores the temporary level used during a migration.
func (g *Guest) HasConfiguredProtection() bool {
	return g.State().Record().OwnProtection().Level != specs.ProtectNone
}

// RebootsOnSwitchover reports whether a switchover would lose the running guest's memory, because
// only its disks are replicated.
func (g *Guest) RebootsOnSwitchover() bool {
	now := g.State()
	return now.IsRunning() && now.Record().Spec.Protection.Level == specs.ProtectRestart
}

// IsPausedByUser reports whether the user has paused the guest.
func (g *Guest) IsPausedByUser() bool {
	paused := g.State().Record().Paused
	return paused != nil && *paused
}

// StartTimeout is how long a start may take.
const StartTimeout = time.Minute

// WaitForStart waits for a start in progress to finish, because a stop request does not cancel such
// a start. It returns the running machine, or nil if the guest is neither running nor starting.
func (g *Guest) WaitForStart(ctx context.Context) (m *Machine, err error) {
	timeoutCtx, cancel := context.WithTimeout(ctx, StartTimeout)
	defer cancel()
	err = g.Await(timeoutCtx, func(s *State) bool { m = s.Machine(); return m != nil || !s.MayBeStarting() })
	if err != nil && ctx.Err() == nil {
		return nil, model.Errorf(model.Failed, "%s is still starting after %v", g.Name(), StartTimeout).WithHint("Try again.")
	}
	return m, err
}

// WaitForExitHandling waits until the agent has handled a recent exit of the guest's QEMU, which
// includes deciding whether to restart the guest.
func (g *Guest) WaitForExitHandling(ctx context.Context) error {
	return g.Await(ctx, func(s *State) bool { return !s.HandlingExit() })
}

// AwaitExit waits until the agent has handled the exit of a QEMU.
func (g *Guest) AwaitExit(ctx context.Context, m *Machine) error {
	return g.Await(ctx, func(s *State) bool { return s.Machine() != m && !s.HandlingExit() })
}
