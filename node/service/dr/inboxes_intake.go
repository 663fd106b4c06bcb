package dr

import (
	"sync"
	"sync/atomic"
	"time"
)

// intake is one guest's part of an inbox.
type intake struct {
	mu       sync.Mutex
	shortage shortage // guarded by mu

	footprint atomic.Pointer[footprint] // nil after a change of the inbox
}

func (in *inboxes) intakeOf(id string) *intake {
	in.mu.Lock()
	defer in.mu.Unlock()
	if in.intakes[id] == nil {
		in.intakes[id] = new(intake)
	}
	return in.intakes[id]
}

// lock is held while the guest's points are changed.
func (i *intake) lock() { i.mu.Lock() }

func (i *intake) tryLock() bool { return i.mu.TryLock() }

func (i *intake) unlock() { i.mu.Unlock() }

// refusal returns why another point would not fit either. It needs the lock.
func (i *intake) refusal(room func() int64) error { return i.shortage.refusal(room) }

// noteArrival remembers whether a point has fitted. It needs the lock.
func (i *intake) noteArrival(result error, room func() int64) { i.shortage.note(result, room) }

// noteRemoval ends the refusal of new points. It needs the lock.
func (i *intake) noteRemoval() {
	i.shortage = shortage{}
	i.forgetFootprint()
}

// recentFootprint returns nil if the points must be measured again.
func (i *intake) recentFootprint() *footprint {
	known := i.footprint.Load()
	if known == nil || time.Since(known.measured) >= footprintLifetime {
		return nil
	}
	return known
}

func (i *intake) rememberFootprint(measured *footprint) { i.footprint.Store(measured) }

func (i *intake) forgetFootprint() { i.footprint.Store(nil) }
