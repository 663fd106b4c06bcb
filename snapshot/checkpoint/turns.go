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
	light atomic.Pointer[waited] // the last checkpoint with little in it that output waited for
}

type waited struct {
	by *rhythm
	at time.Time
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
func (t *Turns) yields(guest *rhythm, awaited bool, now time.Time) bool {
	if t == nil {
		return false
	}
	if !guest.heavy() && awaited {
		t.light.Store(&waited{guest, now})
	}
	last := t.light.Load()
	return guest.heavy() && last != nil && last.by != guest && now.Sub(last.at) < lightFor
}
