package checkpoint

import (
	"context"
	"errors"
	"slices"
	"testing"
)

// TestGuestStaysPausedAfterSwitchover checks that a guest is not resumed locally after a successful
// switchover, and is resumed after a failed switchover even if EndPause was already called.
func TestGuestStaysPausedAfterSwitchover(t *testing.T) {
	refused := errors.New("refused")
	for _, test := range []struct {
		name        string
		expires     bool // the pause expires at the guard
		transferErr error
		want        error
		commands    []string
	}{
		{"given", false, nil, nil, []string{"begin", "stop", "end"}},
		{"refused", false, refused, refused, []string{"begin", "stop", "end", "cont", "end"}},
		{"too late", true, nil, errPauseExpired, []string{"begin", "stop", "end", "cont", "end"}},
	} {
		g := newFakeGuest(t, 1<<20, nil)
		g.pauseExpires = test.expires
		p, dial := g.protect(t, nil)
		stream, _, _ := dial(t.Context())
		if _, err := p.sender.Attach(t.Context(), stream); err != nil {
			t.Fatal(err)
		}
		transferred := false
		err := p.switchOver(t.Context(), func(context.Context, uint64) error {
			transferred = true
			return test.transferErr
		})
		if !errors.Is(err, test.want) || !slices.Equal(g.commands, test.commands) || transferred == test.expires {
			t.Errorf("%s: %v after %q, ownership transferred: %t", test.name, err, g.commands, transferred)
		}
		if !g.running.Load() {
			g.runLock.Unlock()
		}
	}
}
