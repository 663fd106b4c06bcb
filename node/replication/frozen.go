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

// thawBound is how long it is tried here to thaw a guest. Then the keeper of its clock goes on
// with that, as it does for whoever has died in between.
const thawBound = 10 * time.Second

// errNoAgent: nobody in the guest can freeze its file systems.
var errNoAgent = errors.New("there is no agent in the guest that could freeze its file systems; install qemu-guest-agent there, or leave --quiesce out")

// frozen has the guest's agent freeze its file systems while something is done.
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

// thaw lets the guest's file systems go on, also if ctx has ended.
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
