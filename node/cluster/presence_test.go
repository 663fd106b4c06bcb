package cluster

import (
	"testing"
	"time"
)

func TestContact(t *testing.T) {
	var c contactTracker
	at := func(seconds float64) time.Time { return time.Unix(1000, int64(seconds*1e9)) }
	want := func(now float64, since time.Time) {
		t.Helper()
		if got := c.LastContactLossTime(at(now)); !got.Equal(since) {
			t.Errorf("at %v s: unreachable since %v, want %v", now, got, since)
		}
	}
	want(5, time.Time{}) // never seen
	for second := 10.0; second < 12; second += 0.25 {
		c.MarkSeen(at(second))
	}
	want(12, time.Time{})
	want(13, at(11.75)) // currently silent
	c.MarkSeen(at(20))
	want(20.5, at(11.75)) // the peer is back, and the start of its last silence is still reported
	c.MarkSeen(at(20.5))
	want(40, at(20.5))
}
