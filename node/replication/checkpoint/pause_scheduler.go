package checkpoint

import (
	"context"
	"sync"
	"sync/atomic"
	"time"
)

// pauseSlotTimeout is the longest that a guest waits for another guest's pause, so that a hung
// pause does not block the checkpoints of other guests.
const pauseSlotTimeout = 200 * time.Millisecond

// GuestPauseSerializer pauses the guests of a node in the order in which they ask, and only as many at
// once as the CPUs allow. More pauses would compete for CPUs and all take longer. It is safe for concurrent use, and a nil *GuestPauseSerializer
// imposes no limit.
type GuestPauseSerializer struct {
	slot chan struct{}
	// lastLight records which guest with small checkpoints most recently had network output waiting
	// for a checkpoint, and when.
	lastLight atomic.Pointer[lightCheckpoint]
}

type lightCheckpoint struct {
	guest *checkpointTiming
	at    time.Time
}

// NewGuestPauseSerializer returns an idle GuestPauseSerializer for a host with this many CPUs.
func NewGuestPauseSerializer(cpus int) *GuestPauseSerializer {
	const cpusPerPause = 4 // QEMU and the agent each keep one busy, and the guests need the others
	return &GuestPauseSerializer{slot: make(chan struct{}, max(cpus/cpusPerPause, 1))}
}

// acquire waits for the guest's turn, and returns an idempotent function that lets the
// next guest pause. After pauseSlotTimeout, acquire returns even though another guest is still
// paused.
func (t *GuestPauseSerializer) acquire(ctx context.Context) (release func()) {
	if t == nil {
		return func() {}
	}
	timeout := time.NewTimer(pauseSlotTimeout)
	defer timeout.Stop()
	select {
	case t.slot <- struct{}{}:
		return sync.OnceFunc(func() { <-t.slot })
	case <-timeout.C:
	case <-ctx.Done():
	}
	return func() {}
}

// yieldPeriod is how long a guest with small checkpoints keeps its priority after its network
// output last waited for a checkpoint. Meanwhile, guests with large checkpoints (see heavyBytes)
// take them less often.
const yieldPeriod = time.Second

// shouldYield reports whether guest should postpone its checkpoints. It should if its checkpoints
// are large (see heavyBytes) and another guest, with small checkpoints, has recently had buffered
// output waiting. outputWaiting tells whether guest itself has output waiting.
func (t *GuestPauseSerializer) shouldYield(guest *checkpointTiming, outputWaiting bool, now time.Time) bool {
	if t == nil {
		return false
	}
	if !guest.isHeavy() && outputWaiting {
		t.lastLight.Store(&lightCheckpoint{guest, now})
	}
	last := t.lastLight.Load()
	return guest.isHeavy() && last != nil && last.guest != guest && now.Sub(last.at) < yieldPeriod
}
