package replication

import (
	"context"
	"errors"
	"fmt"
	"time"

	"vmctl/node/events"
	"vmctl/node/state"
	"vmctl/vm/qga"
	"vmctl/vm/wait"
)

// thawTimeout is how long a snapshot tries to thaw the guest's file systems. If they stay frozen,
// clock.GuestClockSyncer thaws them when it next connects to the guest agent.
const thawTimeout = 10 * time.Second

// errNoGuestAgent is returned when there is no guest agent to freeze the file systems.
var errNoGuestAgent = errors.New("there is no agent in the guest that could freeze its file systems; install qemu-guest-agent there, or leave --quiesce out")

// withFrozenFS returns a wrapper that runs a function while the guest agent keeps the guest's file
// systems frozen.
func (s *SnapshotCapturer) withFrozenFS(m *state.Machine) func(context.Context, func(context.Context) error) error {
	return func(ctx context.Context, do func(context.Context) error) error {
		if m.GuestClockSyncer == nil {
			return errNoGuestAgent
		}
		return m.GuestClockSyncer.WithExclusiveGuestAgent(ctx, func(ctx context.Context) error {
			agent, err := qga.Dial(ctx, s.guest.Layout.GuestAgentSocket())
			if err != nil {
				return fmt.Errorf("%w (%w)", errNoGuestAgent, err)
			}
			frozen, err := agent.Freeze(ctx)
			if err == nil {
				err = do(ctx)
			}
			thawed, thawErr := s.thaw(ctx, agent)
			if err == nil && thawErr == nil && frozen > 0 && thawed == 0 {
				thawErr = errors.New("the guest's file systems did not stay frozen: another program thawed them")
			}
			return errors.Join(err, thawErr)
		})
	}
}

// thaw thaws the guest's file systems, even if ctx is canceled, and returns how many were thawed.
// It closes agent and reconnects for each retry.
func (s *SnapshotCapturer) thaw(ctx context.Context, agent *qga.Client) (thawed int, err error) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), thawTimeout)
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
			wait.Sleep(ctx, time.Second/4)
			agent, _ = qga.Dial(ctx, s.guest.Layout.GuestAgentSocket())
		}
	}
}
