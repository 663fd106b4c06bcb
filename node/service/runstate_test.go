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

// checkpointingQEMU is a guest that is always paused for a checkpoint, except inside
// WithRunStateLock.
type checkpointingQEMU struct {
	runState  vm.RunState // between checkpoints
	exclusive bool
}

func (c *checkpointingQEMU) RunState(context.Context) (vm.RunState, error) {
	if c.exclusive {
		return c.runState, nil
	}
	return vm.StatePaused, nil
}

func (c *checkpointingQEMU) WithRunStateLock(ctx context.Context, f func(context.Context) error) error {
	c.exclusive = true
	defer func() { c.exclusive = false }()
	return f(ctx)
}

// TestRunStateDuringCheckpoint checks that a guest paused for a checkpoint is not reported as
// paused. A migration would otherwise copy it as if it dirtied no memory.
func TestRunStateDuringCheckpoint(t *testing.T) {
	for _, want := range []vm.RunState{vm.StateRunning, vm.StatePaused} {
		if state, err := effectiveRunState(t.Context(), &checkpointingQEMU{runState: want}); state != want || err != nil {
			t.Errorf("%s, not %s: %v", state, want, err)
		}
	}
}

// hungGuard is a guard whose process has been stopped.
type hungGuard struct{}

func (hungGuard) QEMUPID() int { return 1 }

func (hungGuard) Status(ctx context.Context) (guard.Status, error) {
	<-ctx.Done()
	return guard.Status{}, ctx.Err()
}

// hungQEMU is a QEMU that does not respond.
type hungQEMU struct{ checkpointingQEMU }

func (hungQEMU) RunState(ctx context.Context) (vm.RunState, error) {
	<-ctx.Done()
	return "", ctx.Err()
}

// TestRunStateWithHungGuard checks that a hung guard does not hide the guest's run state. The
// reason must name the guard, so that the user does not kill a healthy guest.
func TestRunStateWithHungGuard(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for want, m := range map[string]runStater{string(vm.StateRunning): &checkpointingQEMU{runState: vm.StateRunning}, api.StateUnknown: &hungQEMU{}} {
			ctx, cancel := context.WithTimeout(t.Context(), stateQueryTimeout)
			v := api.VM{Name: "web", State: api.StateUnknown}
			fillRunState(ctx, hungGuard{}, m, &v)
			cancel()
			if v.State != want || !strings.HasPrefix(v.Reason, "its guard") {
				t.Errorf("%s, not %s: %s", v.State, want, v.Reason)
			}
		}
	})
}
