package node

import (
	"fmt"
	"testing"
	"time"
)

// TestPowerdownBound: a guest has time to shut itself down, however short the whole is.
func TestPowerdownBound(t *testing.T) {
	for _, c := range []struct{ left, whole, want time.Duration }{
		{2 * time.Second, 2 * time.Second, 1800 * time.Millisecond},
		{2 * time.Minute, 2 * time.Minute, 115 * time.Second},
		{4 * time.Second, 2 * time.Minute, 2 * time.Second}, // a handover took the rest
		{-time.Second, 2 * time.Minute, 0},
	} {
		if got := powerdownBound(c.left, c.whole); got != c.want {
			t.Errorf("%v of %v: %v, want %v", c.left, c.whole, got, c.want)
		}
	}
}

// TestTooSlow: the reason is the same whether the deadline or an estimate comes first.
func TestTooSlow(t *testing.T) {
	for _, c := range []struct {
		seconds float64
		left    time.Duration
		want    string
	}{
		{0, time.Second, "<nil>"}, {5, 8 * time.Second, "<nil>"}, {0, -time.Millisecond, errNoTime.Error()},
		{60.2, 8 * time.Second, errNoTime.Error() + ", which would take 1m0s more"},
	} {
		if got := fmt.Sprint(tooSlow(c.seconds, c.left)); got != c.want {
			t.Errorf("%v s with %v left: %s", c.seconds, c.left, got)
		}
	}
}
