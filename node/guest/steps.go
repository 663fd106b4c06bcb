package guest

import (
	"context"

	"vmctl/node/task"
)

// stepLock serializes the steps of commands, also those of a stop or a switchover, which are no operations. A long operation holds
// it only for its decisive steps. It is not reentrant.
type stepLock struct{ task.Mutex }

func (l *stepLock) run(step func() error) error {
	l.Lock()
	defer l.Unlock()
	return step()
}

// Step runs a function that no other step on the guest may overlap, for a caller without an Operation. Steps do not nest.
func (g *Guest) Step(step func() error) error { return g.steps.run(step) }

// TryStep is like Step, but reports false instead of waiting.
func (g *Guest) TryStep(step func()) (hasRun bool) {
	if !g.steps.TryLock() {
		return false
	}
	defer g.steps.Unlock()

	step()
	return true
}

// StepInBackground is like Step, but stops waiting when ctx is done. The running step may be waiting for the end of
// background work that it has cancelled.
func (g *Guest) StepInBackground(ctx context.Context, step func() error) error {
	err := g.steps.LockContext(ctx)
	if err != nil {
		return err
	}
	defer g.steps.Unlock()

	return step()
}
