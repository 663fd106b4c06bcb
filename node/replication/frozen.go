package replication

import (
	"context"
	"errors"
	"fmt"
	"time"

	"vmctl/node/events"
	"vmctl/node/state"
	"vmctl/node/task"
	"vmctl/vm/qga"
)

// thawTimeout limits the attempts to thaw a guest here. Afterwards the guest's clock.Keeper keeps
// trying, as it does when an agent dies while the guest is frozen.
const thawBound = 10 * time.Second

// errNoGuestAgent is returned when there is no guest agent to freeze the file systems.
var errNoAgent = errors.New("there is no agent in the guest that could freeze its file systems; install qemu-guest-agent there, or leave --quiesce out")

// withFrozenFS returns a wrapper that runs a function while the guest agent keeps the guest's file
// systems frozen.
func (s *Instants) frozen(m *state.Machine) func(context.Context, func(context.Context) error) error {
	return func(ctx context.Context, do func(context.Context) error) error {
		if m.Clock == nil {
			return errNoAgent
		}
		return m.Clock.Lend(ctx, func(ctx context.Context) error {
			agent, err := qga.Dial(ctx, s.guest.Layout.GuestAgent())
			if err != nil {
				return fmt.Errorf("%w (%w)", errNoAgent, err)
			}
			frozen, err := agent.Freeze(ctx)
			if err == nil {
				err = do(ctx)
			}
			thawed, failed := s.thaw(ctx, agent)
			if err == nil && failed == nil && frozen > 0 && thawed == 0 {
				failed = errors.New("the guest's file systems did not stay frozen: somebody else has thawed them")
			}
			return errors.Join(err, failed)
		})
	}
}

// thaw thaws the guest's file systems, even if ctx is canceled, and returns how many were thawed.
// It closes agent and reconnects for each retry.
func (s *Instants) thaw(ctx context.Context, agent *qga.Client) (thawed int, err error) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), thawBound)
	defer cancel()
	for {
		thawed, err = agent.Thaw(ctx)
		_ = agent.Close()
		if err == nil {
			return thawed, nil
		}
		for agent = nil; agent == nil; {
			if ctx.Err() != nil {
				s.host.Journal.Record(events.Warning, "guest-stays-frozen", s.guest.Name(), fmt.Sprintf("the agent in %s does not thaw its file systems, which were frozen for a snapshot; vmctl tries again: %v", s.guest.Name(), err))
				return 0, fmt.Errorf("thaw the guest's file systems: %w", err)
			}
			task.Pause(ctx, time.Second/4)
			agent, _ = qga.Dial(ctx, s.guest.Layout.GuestAgent())
		}
	}
}
