package vm

import (
	"testing"
	"time"
)

// TestWriteThrottleConverges simulates copy passes at 100 MiB/s against guests that keep dirtying
// new chunks. Every copy must converge, and a guest that writes little must not be throttled.
func TestWriteThrottleConverges(t *testing.T) {
	const bytesPerSecond = 100 << 20
	for what, c := range map[string]struct {
		writes int64 // per second, each to a different chunk
		slowed bool
	}{
		"idle": {0, false}, "writes a little": {200, false}, "as fast as the copy": {1600, true}, "much faster than that": {16000, true},
	} {
		p, left, rounds := writeThrottle(0), int64(0), 0
		for copied := int64(10 * bytesPerSecond); copied > maxFinalCopy && rounds < 50; rounds++ {
			took := time.Duration(float64(copied) / bytesPerSecond * float64(time.Second))
			rate := c.writes
			if p != 0 {
				rate = min(rate, int64(p))
			}
			left = int64(float64(rate*dirtyChunk) * took.Seconds())
			p = p.afterPass(copied, left, took)
			copied = left
		}
		if left > maxFinalCopy || rounds > 16 || (p != 0) != c.slowed {
			t.Errorf("%s: %d bytes remain after %d rounds, throttled to %d", what, left, rounds, p)
		}
	}
}
