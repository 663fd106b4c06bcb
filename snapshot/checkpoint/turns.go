package checkpoint

import (
	"context"
	"sync"
	"sync/atomic"
	"time"
)

// pauseSlotTimeout is the longest that a guest waits for another guest's pause, so that a hung
// pause does not block the checkpoints of other guests.
const turnPatience = 200 * time.Millisecond

// PauseScheduler pauses the guests of a node one at a time. Simultaneous pauses would compete for
// CPUs and all take longer. It is safe for concurrent use, and a nil *PauseScheduler imposes no
// limit.
type Turns struct {
	taken chan struct{}
	light atomic.Pointer[waited] // the last small checkpoint that output waited for
}

type waited struct {
	by *rhythm
	at time.Time
}

// NewPauseScheduler returns an idle PauseScheduler.
func NewTurns() *Turns { return &Turns{taken: make(chan struct{}, 1)} }

// acquire waits for the pause slot and returns an idempotent function that releases it. After
// pauseSlotTimeout, acquire returns without the slot.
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

// yieldPeriod is how long heavy guests yield after output has waited for a light guest's
// checkpoint.
const lightFor = time.Second

// shouldYield reports whether guest should postpone its checkpoints because it is heavy and a light
// guest has recently had output waiting. outputWaiting tells whether guest itself has output
// waiting.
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
