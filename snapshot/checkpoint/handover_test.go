package checkpoint

import (
	"context"
	"errors"
	"slices"
	"testing"
)

// TestGuestStaysPausedAfterSwitchover checks that a guest is not resumed locally after a successful
// switchover, and is resumed after a failed switchover even if the guard's pause was already
// closed.
func TestHandedOverGuestStandsStill(t *testing.T) {
	refused := errors.New("refused")
	for _, test := range []struct {
		name   string
		ended  bool // the pause expires at the guard
		give   error
		want   error
		orders []string
	}{
		{"given", false, nil, nil, []string{"begin", "stop", "end"}},
		{"refused", false, refused, refused, []string{"begin", "stop", "end", "cont", "end"}},
		{"too late", true, nil, errPauseEnded, []string{"begin", "stop", "end", "cont", "end"}},
	} {
		g := newFakeGuest(t, 1<<20, nil)
		g.ended = test.ended
		p, dial := g.protect(t, nil)
		stream, _, _ := dial(t.Context())
		if _, err := p.sender.Attach(t.Context(), stream); err != nil {
			t.Fatal(err)
		}
		given := false
		err := p.handOver(t.Context(), func(context.Context, uint64) error {
			given = true
			return test.give
		})
		if !errors.Is(err, test.want) || !slices.Equal(g.orders, test.orders) || given == test.ended {
			t.Errorf("%s: %v after %q, given: %t", test.name, err, g.orders, given)
		}
		if !g.running.Load() {
			g.world.Unlock()
		}
	}
}
