package guest

import (
	"context"
	"time"

	"vmctl/node/api"
	"vmctl/node/state"
)

// StartTimeout is how long a start may take.
const StartBound = time.Minute

// WaitForExitHandling waits until the agent has decided what follows an exit of QEMU.
func (g *Guest) AwaitSettled(ctx context.Context) error {
	return g.Await(ctx, func(s *state.State) bool { return !s.Ending })
}

// WaitForStart waits for a start in progress to finish, because a stop request does not cancel such
// a start. It returns the running machine, or nil if the guest is neither running nor starting.
func (g *Guest) Risen(ctx context.Context) (m *state.Machine, err error) {
	bound, cancel := context.WithTimeout(ctx, StartBound)
	defer cancel()
	err = g.Await(bound, func(s *state.State) bool { m = s.Machine; return m != nil || !s.Rising() })
	if err != nil && ctx.Err() == nil {
		return nil, api.Errorf(api.Failed, "%s is still starting after %v", g.Name(), StartBound).WithHint("Try again.")
	}
	return m, err
}
