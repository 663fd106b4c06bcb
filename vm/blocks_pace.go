package vm

import "time"

// What the guest writes while its disk is copied is copied again, and so on. A guest that
// writes as fast as that would never be caught up with: its writes are slowed down, a
// little more with each round that does not have half as much to copy as the one before.

const (
	chunk     = 64 << 10 // what is copied at least for a write
	little    = 2 << 20  // what is copied while the guest stands still
	leastRate = 16       // writes a second that a guest always has
)

// pace says how many writes a second the guest may have; 0: as many as it likes.
type pace int64

// round takes in that so much was copied in that time, and so much was written meanwhile.
func (p pace) round(copied, written int64, took time.Duration) pace {
	if written <= little || 2*written <= copied {
		return p
	}
	rate := pace(float64(copied/chunk) / max(took.Seconds(), 0.001) / 2)
	if p != 0 {
		rate = min(rate, p/2)
	}
	return max(rate, leastRate)
}
