package clock

import (
	"slices"
	"testing"
	"testing/synctest"
	"time"
)

// TestHostAhead checks that a host whose clock is ahead, from the start or after a step, adds only
// the lost time to the guest's clock.
func TestHostAhead(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := &guest{behind: time.Hour}
		k := g.keep(t, false)
		for _, ahead := range []time.Duration{time.Hour, 25 * time.Hour} {
			g.change(func() { g.behind = ahead })
			for range 100 {
				g.lose(k, 200*time.Millisecond)
				pass(time.Second)
			}
			if g.behind != ahead || slices.Max(g.sets) != 200*time.Millisecond {
				t.Errorf("the guest is %v behind a host that is %v ahead; the largest step was %v", g.behind, ahead, slices.Max(g.sets))
			}
		}
		if !slices.Equal(g.offsets, []time.Duration{time.Hour}) {
			t.Errorf("reported offsets: %v", g.offsets)
		}
		g.change(func() { g.behind = 0 }) // the host's clock is corrected
		pass(askEvery)
		g.lose(k, time.Second)
		pass(time.Second)
		if g.behind != 0 {
			t.Errorf("%v behind a correct host", g.behind)
		}
	})
}

func TestFailoverToHostAhead(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const away = 3 * time.Second
		g := &guest{behind: time.Hour + away, away: away}
		g.keep(t, true)
		pass(time.Minute)
		if want := []time.Duration{away}; !slices.Equal(g.sets, want) || !slices.Equal(g.told, want) || len(g.offsets) != 1 {
			t.Errorf("steps %v, reported %v, offsets %v", g.sets, g.told, g.offsets)
		}
	})
}
