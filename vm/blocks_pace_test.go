package vm

import (
	"testing"
	"time"
)

// TestPace has rounds of 100 MiB a second follow guests that write to other chunks all the
// time: each is caught up with, and one that writes little is left alone.
func TestPace(t *testing.T) {
	const second = 100 << 20
	for what, c := range map[string]struct {
		writes int64 // a second, each to a chunk of its own
		slowed bool
	}{
		"idle": {0, false}, "writes a little": {200, false}, "as fast as the copy": {1600, true}, "much faster than that": {16000, true},
	} {
		p, left, rounds := pace(0), int64(0), 0
		for copied := int64(10 * second); copied > little && rounds < 50; rounds++ {
			took := time.Duration(float64(copied) / second * float64(time.Second))
			rate := c.writes
			if p != 0 {
				rate = min(rate, int64(p))
			}
			left = int64(float64(rate*chunk) * took.Seconds())
			p = p.round(copied, left, took)
			copied = left
		}
		if left > little || rounds > 16 || (p != 0) != c.slowed {
			t.Errorf("%s: %d bytes are left after %d rounds, slowed to %d", what, left, rounds, p)
		}
	}
}
