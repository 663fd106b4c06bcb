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

// checkpointingQEMU is a guest that is always paused for a checkpoint, except inside Exclusive.
type checkpointed struct {
	says vm.RunState // between checkpoints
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

// TestRunStateDuringCheckpoint checks that a guest paused for a checkpoint is not reported as
// paused. A migration would otherwise copy it as if it dirtied no memory.
func TestDoingAmidACheckpoint(t *testing.T) {
	for _, says := range []vm.RunState{vm.StateRunning, vm.StatePaused} {
		if state, err := Of(t.Context(), &checkpointed{says: says}); state != says || err != nil {
			t.Errorf("%s, not %s: %v", state, says, err)
		}
	}
}

// hungGuard is a guard whose process has been stopped.
type stopped struct{}

func (stopped) PID() int { return 1 }

func (stopped) Status(ctx context.Context) (guard.Status, error) {
	<-ctx.Done()
	return guard.Status{}, ctx.Err()
}

// hungQEMU is a QEMU that does not respond.
type mute struct{ checkpointed }

func (mute) RunState(ctx context.Context) (vm.RunState, error) {
	<-ctx.Done()
	return "", ctx.Err()
}

// TestRunStateWithHungGuard checks that a hung guard does not hide the guest's run state. The
// reason must name the guard, so that the user does not kill a healthy guest.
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
