package guest

import (
	"context"
	"time"

	"vmctl/node/model"
	"vmctl/node/state"
)

// StartTimeout is how long a start may take.
const StartTimeout = time.Minute

// WaitForExitHandling waits until the agent has handled a recent exit of the guest's QEMU, which
// includes deciding whether to restart the guest.
func (g *Guest) WaitForExitHandling(ctx context.Context) error {
	return g.Await(ctx, func(s *state.State) bool { return !s.HandlingExit() })
}

// WaitForStart waits for a start in progress to finish, because a stop request does not cancel such
// a start. It returns the running machine, or nil if the guest is neither running nor starting.
func (g *Guest) WaitForStart(ctx context.Context) (m *state.Machine, err error) {
	timeoutCtx, cancel := context.WithTimeout(ctx, StartTimeout)
	defer cancel()
	err = g.Await(timeoutCtx, func(s *state.State) bool { m = s.Machine(); return m != nil || !s.MayBeStarting() })
	if err != nil && ctx.Err() == nil {
		return nil, model.Errorf(model.Failed, "%s is still starting after %v", g.Name(), StartTimeout).WithHint("Try again.")
	}
	return m, err
}
