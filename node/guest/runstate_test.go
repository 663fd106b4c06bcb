package guest

import (
	"context"
	"testing"

	"vmctl/vm"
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
		if state, err := EffectiveRunState(t.Context(), &checkpointingQEMU{runState: want}); state != want || err != nil {
			t.Errorf("%s, not %s: %v", state, want, err)
		}
	}
}
