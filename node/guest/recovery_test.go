package guest

import (
	"context"
	"log/slog"
	"strings"
	"testing"
	"testing/synctest"

	"vmctl/node/operation"
	"vmctl/store/bubbletest"
)

// TestRecoveryChecksAgainInItsStep lets the recovery wait for another step, such as the switchover of a drain.
func TestRecoveryChecksAgainInItsStep(t *testing.T) {
	cases := map[string]struct {
		movesGuest, endsDue, wantsRecovery bool
	}{
		"nothing has changed":      {wantsRecovery: true},
		"the guest has moved":      {movesGuest: true},
		"it is not due any longer": {endsDue: true},
	}
	for name, c := range cases {
		t.Run(name, func(t *testing.T) {
			g := newTestGuest(t, "a")
			var logged strings.Builder
			g.host.Log = slog.New(slog.NewTextHandler(&logged, &slog.HandlerOptions{Level: slog.LevelWarn}))
			manager := &Manager{host: g.host}
			bubbletest.Test(t, func(t *testing.T) {
				g.WakeWaiters() // replaces the channel that waiters block on with one of the bubble
				interrupted := admit(t, g.Guest, operation.Restore)
				if err := interrupted.Store(); err != nil {
					t.Fatal(err)
				}
				interrupted.leave()

				isDue, hasRun := true, false
				all := NewRecoverers()
				Register(all, operation.Restore, Recoverer[operation.RestoreParams]{
					InOneStep: true,
					IsDue:     func(*Guest) bool { return isDue },
					Recover: func(context.Context, *Guest, operation.Stored[operation.RestoreParams]) (bool, error) {
						hasRun = true
						return true, nil
					},
				})

				g.steps.Lock()
				op, ctx := g.Operations.attend(t.Context(), interrupted.record())
				go manager.recoverOnGuest(ctx, g.Guest, op, all.ofGuest[operation.Restore])
				synctest.Wait()
				if c.movesGuest {
					g.SetOwner("b", 2)
				}
				isDue = !c.endsDue
				g.steps.Unlock()
				synctest.Wait()

				if hasRun != c.wantsRecovery {
					t.Errorf("the recoverer has run: %t, want %t", hasRun, c.wantsRecovery)
				}
				if g.Activity().Has(func(h operation.Holder) bool { return h.IsFinishing }) && !hasRun {
					t.Error("requests keep waiting for a recovery that is not running")
				}
				if logged.Len() > 0 {
					t.Errorf("nothing has failed, but the log has a warning: %s", &logged)
				}
			})
		})
	}
}
