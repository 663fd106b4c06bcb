package guest

import (
	"context"
	"sync"
	"sync/atomic"

	"vmctl/vm/wait"
)

// stepLock serializes the steps of commands, also those of a stop or a switchover, which are no operations. A long operation holds
// it only for its decisive steps. It is not reentrant.
type stepLock struct {
	mu     sync.Mutex
	isHeld atomic.Bool // lets Activity look without making another goroutine's tryLock fail
}

func (l *stepLock) lock() {
	l.mu.Lock()
	l.isHeld.Store(true)
}

func (l *stepLock) tryLock() bool {
	if !l.mu.TryLock() {
		return false
	}

	l.isHeld.Store(true)
	return true
}

func (l *stepLock) unlock() {
	l.isHeld.Store(false)
	l.mu.Unlock()
}

func (l *stepLock) run(step func() error) error {
	l.lock()
	defer l.unlock()
	return step()
}

// Step runs a function that no other step on the guest may overlap, for a caller without an Operation. Steps do not nest.
func (g *Guest) Step(step func() error) error { return g.steps.run(step) }

// TryStep is like Step, but reports false instead of waiting.
func (g *Guest) TryStep(step func()) (hasRun bool) {
	if !g.steps.tryLock() {
		return false
	}
	defer g.steps.unlock()

	step()
	return true
}

// StepInBackground is like Step, but stops waiting when ctx is done. The running step may be waiting for the end of
// background work that it has cancelled.
func (g *Guest) StepInBackground(ctx context.Context, step func() error) error {
	for !g.steps.tryLock() {
		if !wait.Sleep(ctx, changePollInterval) {
			return context.Cause(ctx)
		}
	}
	defer g.steps.unlock()

	return step()
}
