package guest

import (
	"context"

	"vmctl/node/state"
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

// runUnlessCancelled does not run the step if ctx ends while it waits for the lock.
func (l *stepLock) runUnlessCancelled(ctx context.Context, step func() error) error {
	err := l.LockContext(ctx)
	if err != nil {
		return err
	}
	defer l.Unlock()

	return step()
}

// runForCommand also fails if this node loses the guest during that wait.
func (l *stepLock) runForCommand(ctx context.Context, g *state.Guest, attempt string, step func() error) error {
	wasOwner := g.IsOwner()
	return l.runUnlessCancelled(ctx, func() error {
		if wasOwner && !g.IsOwner() {
			return errNotOwned(g, attempt)
		}
		return step()
	})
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
	return g.steps.runUnlessCancelled(ctx, step)
}

// CommandStep is like Operation.Step, for a command that is no operation.
func (g *Guest) CommandStep(ctx context.Context, attempt string, step func() error) error {
	return g.steps.runForCommand(ctx, g.Guest, attempt, step)
}
