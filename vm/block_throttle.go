package vm

import "time"

// When a disk is relocated to another file, each copy pass copies what the guest wrote during the
// previous pass. That never converges if the guest writes as fast as the disk is copied. Each pass
// that fails to halve the remaining data therefore throttles the guest's writes further.

const (
	dirtyChunk   = 64 << 10 // granularity of the dirty bitmaps
	maxFinalCopy = 2 << 20  // most bytes to copy in the final pass, while the guest is paused
	minWriteRate = 16       // floor of the throttle, in writes per second
)

// writeThrottle is the number of writes per second that the guest is allowed; 0 means unlimited.
type writeThrottle int64

// afterPass returns the throttle for the next pass, given the bytes copied in the last pass, the
// bytes the guest wrote meanwhile and the duration of the pass.
func (p writeThrottle) afterPass(copied, written int64, took time.Duration) writeThrottle {
	if written <= maxFinalCopy || 2*written <= copied {
		return p
	}
	rate := writeThrottle(float64(copied/dirtyChunk) / max(took.Seconds(), 0.001) / 2)
	if p != 0 {
		rate = min(rate, p/2)
	}
	return max(rate, minWriteRate)
}
