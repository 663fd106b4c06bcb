package clock

import (
	"slices"
	"testing"
	"time"

	"vmctl/store/bubbletest"
)

// TestHostAhead checks that a host whose clock is ahead, from the start or after a step, adds only
// the lost time to the guest's clock.
func TestHostAhead(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		g := &fakeGuest{behind: time.Hour}
		k := g.startSyncer(t, false)
		for _, ahead := range []time.Duration{time.Hour, 25 * time.Hour} {
			g.change(func() { g.behind = ahead })
			for range 100 {
				g.lose(k, maxLag)
				advance(time.Second)
			}
			if g.behind != ahead || slices.Max(g.sets) != maxLag {
				t.Errorf("the guest is %v behind a host that is %v ahead; the largest step was %v", g.behind, ahead, slices.Max(g.sets))
			}
		}
		if !slices.Equal(g.offsets, []time.Duration{time.Hour}) {
			t.Errorf("reported offsets: %v", g.offsets)
		}
		g.change(func() { g.behind = 0 }) // the host's clock is corrected
		advance(pollInterval)
		g.lose(k, time.Second)
		advance(time.Second)
		if g.behind != 0 {
			t.Errorf("%v behind a correct host", g.behind)
		}
	})
}

func TestFailoverToHostAhead(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		const downtime = 3 * time.Second
		g := &fakeGuest{behind: time.Hour + downtime, downtime: downtime}
		g.startSyncer(t, true)
		advance(time.Minute)
		if want := []time.Duration{downtime}; !slices.Equal(g.sets, want) || !slices.Equal(g.reportedSets, want) || len(g.offsets) != 1 {
			t.Errorf("steps %v, reported %v, offsets %v", g.sets, g.reportedSets, g.offsets)
		}
	})
}
