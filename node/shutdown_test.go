package node

import (
	"fmt"
	"testing"
	"time"
)

// TestPowerdownTimeout checks that a guest gets time to shut down cleanly, however short the
// shutdown timeout is.
func TestPowerdownTimeout(t *testing.T) {
	for _, c := range []struct{ left, whole, want time.Duration }{
		{2 * time.Second, 2 * time.Second, 1800 * time.Millisecond},
		{2 * time.Minute, 2 * time.Minute, 115 * time.Second},
		{4 * time.Second, 2 * time.Minute, 2 * time.Second}, // a failed switchover has used most of the shutdown timeout
		{-time.Second, 2 * time.Minute, 0},
	} {
		if got := powerdownTimeout(c.left, c.whole); got != c.want {
			t.Errorf("%v of %v: %v, want %v", c.left, c.whole, got, c.want)
		}
	}
}

// TestCheckCopyFits checks that a migration gets the same error whether its deadline has passed or
// its estimated copy time exceeds the time left.
func TestCheckCopyFits(t *testing.T) {
	for _, c := range []struct {
		seconds float64
		left    time.Duration
		want    string
	}{
		{0, time.Second, "<nil>"}, {5, 8 * time.Second, "<nil>"}, {0, -time.Millisecond, errNoTimeToCopy.Error()},
		{60.2, 8 * time.Second, errNoTimeToCopy.Error() + ", which would take 1m0s more"},
	} {
		if got := fmt.Sprint(checkCopyFits(c.seconds, c.left)); got != c.want {
			t.Errorf("%v s with %v left: %s", c.seconds, c.left, got)
		}
	}
}
