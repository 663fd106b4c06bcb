package checkpoint

import (
	"context"
	"sync"
	"sync/atomic"
	"time"
)

// turnPatience is how long a guest's pause waits for another guest's at most:
// one that hangs holds up nobody else's checkpoints.
const turnPatience = 200 * time.Millisecond

// Turns has the guests of a node stopped one after the other: pauses at the
// same time share the processors, and all of them are longer. It is safe for
// concurrent use; a nil *Turns is no limit.
type Turns struct {
	taken chan struct{}
	light atomic.Pointer[time.Time] // when output waited last for a checkpoint with little in it
}

// NewTurns returns turns that nobody has.
func NewTurns() *Turns { return &Turns{taken: make(chan struct{}, 1)} }

// take waits for the turn, which release ends, once. After turnPatience it goes
// without.
func (t *Turns) take(ctx context.Context) (release func()) {
	if t == nil {
		return func() {}
	}
	patience := time.NewTimer(turnPatience)
	defer patience.Stop()
	select {
	case t.taken <- struct{}{}:
		return sync.OnceFunc(func() { <-t.taken })
	case <-patience.C:
	case <-ctx.Done():
	}
	return func() {}
}

// lightFor is how long heavy guests give way after a light one was waited for.
const lightFor = time.Second

// yields says whether a guest is to give way: it is heavy, and others that are not have output
// that waits. awaited says that its own does.
func (t *Turns) yields(heavy, awaited bool, now time.Time) bool {
	if t == nil {
		return false
	}
	if !heavy && awaited {
		t.light.Store(&now)
	}
	last := t.light.Load()
	return heavy && last != nil && now.Sub(*last) < lightFor
}
