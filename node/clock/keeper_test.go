package clock

import (
	"cmp"
	"context"
	"errors"
	"sync"
	"testing"
	"testing/synctest"
	"time"
)

// fakeGuest is a guest agent whose clock is behind this host's.
type guest struct {
	mu      sync.Mutex
	behind  time.Duration
	away    time.Duration // downtime before a resume; defaults to behind
	silent  bool          // no guest agent answers
	deaf    bool          // fails to set the clock
	grudges bool          // sets the clock but returns an error
	stopped bool
	breaks  bool // stops answering after setting the clock
	dials   int
	offsets []time.Duration // OnOffset calls
	sets    []time.Duration // size of each clock step
	told    []time.Duration // OnSet calls
	late    []time.Duration // OnLate calls
}

var errSilent = errors.New("silent")

func (g *guest) Time(ctx context.Context) (time.Time, error) {
	g.mu.Lock()
	silent := g.silent || g.stopped
	behind := g.behind
	g.mu.Unlock()
	if silent {
		<-ctx.Done()
		return time.Time{}, errSilent
	}
	return time.Now().Add(-behind), nil
}

func (g *guest) SetTime(_ context.Context, t time.Time) error {
	g.mu.Lock()
	defer g.mu.Unlock()
	if !g.deaf {
		g.sets = append(g.sets, g.behind-time.Since(t))
		g.behind = time.Since(t)
	}
	g.silent = g.silent || g.breaks
	if g.deaf || g.grudges {
		return errors.New("hwclock failed")
	}
	return nil
}

func (g *guest) Close() error { return nil }

// lose simulates a pause of length d.
func (g *guest) lose(k *Keeper, d time.Duration) {
	g.change(func() { g.behind += d })
	k.Lost(d)
}

func (g *guest) change(f func()) {
	g.mu.Lock()
	defer g.mu.Unlock()
	f()
}

// startSyncer runs a Syncer for the guest until the test ends.
func (g *guest) keep(t *testing.T, resumed bool) *Keeper {
	k := New(Config{
		Dial: func(ctx context.Context) (Agent, error) {
			g.change(func() { g.dials++ })
			_, err := g.Time(ctx)
			return g, err
		},
		Running:   func(context.Context) bool { g.mu.Lock(); defer g.mu.Unlock(); return !g.stopped },
		Set:       func(late time.Duration) { g.change(func() { g.told = append(g.told, late) }) },
		Late:      func(lost time.Duration, _ error) { g.change(func() { g.late = append(g.late, lost) }) },
		Disagrees: func(behind time.Duration) { g.change(func() { g.offsets = append(g.offsets, behind) }) },
		Resumed:   resumed, Now: time.Now,
	})
	if resumed {
		k.Lost(cmp.Or(g.away, g.behind))
	}
	ctx, cancel := context.WithCancel(t.Context())
	var run sync.WaitGroup
	run.Go(func() { k.Run(ctx) })
	t.Cleanup(func() { cancel(); run.Wait() })
	return k
}

func TestResumed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := &guest{behind: 3 * time.Second}
		k := g.keep(t, true)
		pass(time.Second)
		if len(g.sets) != 1 || g.behind != 0 || len(g.told) != 1 || g.told[0] != 3*time.Second {
			t.Errorf("set %v, told %v, %v behind", g.sets, g.told, g.behind)
		}
		if s := k.Status(); !s.Answers || s.Behind > tolerated || s.Reason != "" {
			t.Errorf("status %+v", s)
		}
	})
}

// TestAgentFailsAfterSet checks that a correction is reported once the guest agent answers again,
// if the agent stopped answering right after it set the clock.
func TestResumedAndBroken(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := &guest{behind: 3 * time.Second, breaks: true}
		g.keep(t, true)
		pass(4 * time.Second)
		if len(g.sets) != 1 || len(g.told) != 0 {
			t.Errorf("silent: set %v, told %v", g.sets, g.told)
		}
		g.change(func() { g.silent, g.breaks = false, false })
		pass(time.Minute)
		if len(g.sets) != 1 || len(g.told) != 1 || g.told[0] != 3*time.Second {
			t.Errorf("set %v, told %v", g.sets, g.told)
		}
	})
}

// TestOnlyForward checks that the clock is left alone if it is ahead or the guest has lost no time.
func TestOnlyForward(t *testing.T) {
	for name, test := range map[string]struct {
		behind, lost time.Duration
		resumed      bool
	}{
		"ahead, resumed": {-time.Hour, 0, true}, "ahead, paused": {-time.Hour, time.Second, false},
		"another time, nothing lost": {time.Hour, 0, false}, "hardly behind": {tolerated, time.Second, true},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				g := &guest{behind: test.behind}
				k := g.keep(t, test.resumed)
				if test.lost > 0 {
					k.Lost(test.lost)
				}
				pass(5 * time.Minute)
				if len(g.sets) > 0 || g.behind != test.behind {
					t.Errorf("set %v", g.sets)
				}
				if s := k.Status(); !s.Answers || s.Behind != test.behind {
					t.Errorf("status %+v", s)
				}
			})
		})
	}
}

// TestPauses checks that frequent pauses keep the lag near MaxLag, with few corrections.
func TestPauses(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := &guest{}
		k := g.keep(t, false)
		var worst time.Duration
		for range 600 { // 5 minutes with a 20 ms pause every half second
			pass(500 * time.Millisecond)
			g.lose(k, 20*time.Millisecond)
			g.change(func() { worst = max(worst, g.behind) })
		}
		if worst > Allowed+20*time.Millisecond || len(g.sets) < 100 || len(g.sets) > 130 {
			t.Errorf("%v behind at worst, set %d times", worst, len(g.sets))
		}
		g.sets = nil
		g.lose(k, 70*time.Millisecond)
		pass(atLatest / 2)
		if len(g.sets) > 0 && g.behind > 0 {
			t.Errorf("a little was made up for at once")
		}
		pass(atLatest)
		if g.behind > tolerated {
			t.Errorf("a little was never made up for: %v", g.behind)
		}
		if len(g.told)+len(g.late) > 0 {
			t.Errorf("told %v, late %v", g.told, g.late)
		}
	})
}

// TestAgentUnreachable checks that a late clock is reported once, and is set when the guest agent
// appears.
func TestNobodyAnswers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := &guest{silent: true, behind: 2 * time.Second}
		k := g.keep(t, true)
		pass(10 * time.Minute)
		if len(g.late) != 1 || k.Status().Answers || k.Status().Reason == "" {
			t.Errorf("late %v, status %+v", g.late, k.Status())
		}
		if g.dials > 40 {
			t.Errorf("dialled %d times in ten minutes", g.dials)
		}
		g.change(func() { g.silent = false })
		pass(2 * retryLast)
		if g.behind > tolerated || len(g.told) != 1 || !k.Status().Answers {
			t.Errorf("%v behind, told %v, status %+v", g.behind, g.told, k.Status())
		}
	})
}

// TestNoAgentNothingLost checks that a guest without a guest agent is reported only after it has
// lost minReportedLag.
func TestNoAgentNothingLost(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := &guest{silent: true}
		k := g.keep(t, false)
		k.Lost(noted - time.Millisecond)
		pass(time.Hour)
		if len(g.late) != 0 {
			t.Errorf("late %v", g.late)
		}
		k.Lost(time.Millisecond)
		pass(time.Hour)
		if len(g.late) != 1 || g.late[0] != noted {
			t.Errorf("late %v", g.late)
		}
	})
}

// TestSetIsJudgedByReadback checks that the clock's value, not the guest agent's reply, decides
// whether a correction succeeded.
func TestAgentsOddities(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		grudging := &guest{behind: 5 * time.Second, grudges: true}
		grudging.keep(t, true)
		deaf := &guest{behind: 5 * time.Second, deaf: true}
		k := deaf.keep(t, true)
		pass(5 * time.Minute)
		if grudging.behind != 0 || len(grudging.late) != 0 {
			t.Errorf("an agent that complains: %v behind, late %v", grudging.behind, grudging.late)
		}
		if len(deaf.late) != 1 || k.Status().Answers {
			t.Errorf("an agent that does not set: late %v", deaf.late)
		}
	})
}

// TestPausedGuest checks that a paused guest is not queried, and that its clock is set when it
// continues.
func TestStandsStill(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := &guest{stopped: true}
		k := g.keep(t, true)
		pass(time.Hour)
		if g.dials != 0 || len(g.late) != 0 {
			t.Errorf("dialled %d times, late %v", g.dials, g.late)
		}
		g.lose(k, time.Hour)
		g.change(func() { g.stopped = false })
		pass(2 * time.Second)
		if g.behind > tolerated || k.Status().Behind > tolerated {
			t.Errorf("%v behind", g.behind)
		}
	})
}

// advance advances the fake time by d and waits until all goroutines are idle.
func pass(d time.Duration) {
	time.Sleep(d)
	synctest.Wait()
}

// TestWithAgent checks that the Syncer stays disconnected during the callback and reconnects right
// afterwards. A call to a Syncer that is not running ends with its context.
func TestLend(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := &guest{}
		k := g.keep(t, false)
		pass(5 * time.Second)
		dials := g.dials
		err := k.Lend(t.Context(), func(context.Context) error {
			pass(time.Minute)
			if g.dials != dials {
				t.Error("the keeper has not let go of the agent")
			}
			return errSilent
		})
		if !errors.Is(err, errSilent) {
			t.Errorf("the word of the borrower was %v", err)
		}
		pass(look)
		if g.dials != dials+1 {
			t.Errorf("the keeper has called %d times since", g.dials-dials)
		}
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		if err := New(Config{Now: time.Now}).Lend(ctx, nil); !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("without a keeper: %v", err)
		}
	})
}
