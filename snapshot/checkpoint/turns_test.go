package checkpoint

import (
	"context"
	"sync"
	"testing"
	"testing/synctest"
	"time"
)

func TestPausesTakeTurns(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		turns := NewTurns()
		var mu sync.Mutex
		stopped, most := 0, 0
		count := func(by int) {
			mu.Lock()
			defer mu.Unlock()
			stopped += by
			most = max(most, stopped)
		}
		began := time.Now()
		var guests sync.WaitGroup
		for range 8 {
			guests.Go(func() {
				release := turns.take(t.Context())
				count(1)
				time.Sleep(20 * time.Millisecond)
				count(-1)
				release()
			})
		}
		guests.Wait()
		if took := time.Since(began); most != 1 || took != 160*time.Millisecond {
			t.Errorf("%d guests stopped at once, in %v", most, took)
		}
	})
}

func TestATurnThatHangsHoldsUpNobodyForLong(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		turns := NewTurns()
		hanging := turns.take(t.Context())
		began := time.Now()
		turns.take(t.Context())() // times out without the slot, so the release has no effect
		if waited := time.Since(began); waited != turnPatience {
			t.Errorf("waited %v", waited)
		}
		ctx, cancel := context.WithCancel(t.Context())
		cancel()
		began = time.Now()
		turns.take(ctx)()
		if time.Since(began) != 0 {
			t.Error("waited although the caller has gone")
		}
		hanging()
		turns.take(t.Context())()
		if time.Since(began) != 0 {
			t.Error("the turn was not given back")
		}
	})
}

// TestSlowdownReleasesThePauseSlot checks that a guest does not hold the pause slot while its pause
// is extended to slow it down.
func TestASlowedGuestHoldsUpNobody(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := &Protector{config: ProtectorConfig{Turns: NewTurns(), Pace: func() Pace { return Pace{Slowdown: 0.5} }}, work: work{runs: time.Now()}}
		time.Sleep(time.Second)
		slowed := instant{ran: true, asked: time.Now(), endTurn: p.config.Turns.take(t.Context())}
		var other sync.WaitGroup
		other.Go(func() {
			began := time.Now()
			defer p.config.Turns.take(t.Context())()
			if waited := time.Since(began); waited != 0 {
				t.Errorf("another guest's checkpoint has waited for %v", waited)
			}
			time.Sleep(time.Second)
		})
		p.hold(t.Context(), &slowed)
		if slowed.held != longestHold {
			t.Errorf("slowed by %v", slowed.held)
		}
		slowed.endTurn() // second release, as at the end of a checkpoint
		began := time.Now()
		p.config.Turns.take(t.Context())
		if time.Since(began) == 0 {
			t.Error("the other guest's turn was ended")
		}
		other.Wait()
	})
}
