package service

import (
	"context"
	"strings"
	"testing"
	"testing/synctest"

	"vmctl/node/api"
	"vmctl/vm"
	"vmctl/vm/guard"
)

// checkpointed is a guest that stands still whenever nobody else keeps its checkpoint away.
type checkpointed struct {
	says vm.RunState // in between
	held bool
}

func (c *checkpointed) RunState(context.Context) (vm.RunState, error) {
	if c.held {
		return c.says, nil
	}
	return vm.StatePaused, nil
}

func (c *checkpointed) Exclusive(ctx context.Context, f func(context.Context) error) error {
	c.held = true
	defer func() { c.held = false }()
	return f(ctx)
}

// TestDoingAmidACheckpoint: a guest that stands still for one is not paused. To be moved, it
// would be copied as if it changed nothing.
func TestDoingAmidACheckpoint(t *testing.T) {
	for _, says := range []vm.RunState{vm.StateRunning, vm.StatePaused} {
		if state, err := Of(t.Context(), &checkpointed{says: says}); state != says || err != nil {
			t.Errorf("%s, not %s: %v", state, says, err)
		}
	}
}

// stopped is a guard that somebody has stopped.
type stopped struct{}

func (stopped) PID() int { return 1 }

func (stopped) Status(ctx context.Context) (guard.Status, error) {
	<-ctx.Done()
	return guard.Status{}, ctx.Err()
}

// mute is a QEMU that does not answer.
type mute struct{ checkpointed }

func (mute) RunState(ctx context.Context) (vm.RunState, error) {
	<-ctx.Done()
	return "", ctx.Err()
}

// TestViewOfAStoppedGuard: it does not hide what the guest does, and is told of itself: a guest is not
// to be killed for it.
func TestViewOfAStoppedGuard(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for want, m := range map[string]Running{string(vm.StateRunning): &checkpointed{says: vm.StateRunning}, api.StateUnknown: &mute{}} {
			ctx, cancel := context.WithTimeout(t.Context(), Bound)
			v := api.VM{Name: "web", State: api.StateUnknown}
			View(ctx, stopped{}, m, &v)
			cancel()
			if v.State != want || !strings.HasPrefix(v.Reason, "its guard") {
				t.Errorf("%s, not %s: %s", v.State, want, v.Reason)
			}
		}
	})
}
