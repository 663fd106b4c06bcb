package clock

import (
	"cmp"
	"context"
	"errors"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"vmctl/store/bubbletest"
	"vmctl/vm/qga"
)

// fakeGuest is a guest agent whose clock is behind this host's.
type fakeGuest struct {
	mu           sync.Mutex
	behind       time.Duration
	downtime     time.Duration // downtime before a resume; defaults to behind
	silent       bool          // no guest agent answers
	ignoresSet   bool          // fails to set the clock
	errsOnSet    bool          // sets the clock but returns an error
	stopped      bool
	diesAfterSet bool // stops answering after setting the clock
	dials        int
	setCalls     int
	refusesAll   bool // replies to every command with an error
	inherited    time.Duration
	cause        error           // of the last OnCorrectionFailed call
	offsets      []time.Duration // OnUnexplainedLag calls
	sets         []time.Duration // size of each clock step
	reportedSets []time.Duration // OnClockCorrected calls
	late         []time.Duration // OnCorrectionFailed calls
}

var errSilent = errors.New("silent")

func (g *fakeGuest) Time(ctx context.Context) (time.Time, error) {
	g.mu.Lock()
	silent := g.silent || g.stopped
	behind := g.behind
	g.mu.Unlock()
	if g.refusesAll {
		return time.Time{}, &qga.Error{Class: "CommandNotFound"}
	}
	if silent {
		<-ctx.Done()
		return time.Time{}, errSilent
	}
	return time.Now().Add(-behind), nil
}

func (g *fakeGuest) SetTime(_ context.Context, t time.Time) error {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.setCalls++
	if !g.ignoresSet {
		g.sets = append(g.sets, g.behind-time.Since(t))
		g.behind = time.Since(t)
	}
	g.silent = g.silent || g.diesAfterSet
	if g.ignoresSet || g.errsOnSet {
		return errors.New("hwclock failed")
	}
	return nil
}

func (g *fakeGuest) Close() error { return nil }

// lose simulates a pause of length d.
func (g *fakeGuest) lose(k *GuestClockSyncer, d time.Duration) {
	g.change(func() { g.behind += d })
	k.RecordGuestPause(d)
}

func (g *fakeGuest) change(f func()) {
	g.mu.Lock()
	defer g.mu.Unlock()
	f()
}

// startSyncer runs a GuestClockSyncer for the guest until the test ends.
func (g *fakeGuest) startSyncer(t *testing.T, resumed bool) *GuestClockSyncer {
	k := NewGuestClockSyncer(Config{
		Dial: func(ctx context.Context) (GuestAgent, error) {
			g.change(func() { g.dials++ })
			_, err := g.Time(ctx)
			return g, err
		},
		IsRunning:        func(context.Context) bool { g.mu.Lock(); defer g.mu.Unlock(); return !g.stopped },
		OnClockCorrected: func(late time.Duration) { g.change(func() { g.reportedSets = append(g.reportedSets, late) }) },
		OnCorrectionFailed: func(lost time.Duration, cause error) {
			g.change(func() {
				g.late = append(g.late, lost)
				g.cause = cause
			})
		},
		InheritedLag:     g.inherited,
		OnUnexplainedLag: func(behind time.Duration) { g.change(func() { g.offsets = append(g.offsets, behind) }) },
		Resumed:          resumed, Now: time.Now,
	})
	if resumed {
		k.RecordGuestPause(cmp.Or(g.downtime, g.behind))
	}
	ctx, cancel := context.WithCancel(t.Context())
	var run sync.WaitGroup
	run.Go(func() { k.Run(ctx) })
	t.Cleanup(func() { cancel(); run.Wait() })
	return k
}

func TestResumed(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		g := &fakeGuest{behind: 3 * time.Second}
		k := g.startSyncer(t, true)
		advance(time.Second)
		if len(g.sets) != 1 || g.behind != 0 || len(g.reportedSets) != 1 || g.reportedSets[0] != 3*time.Second {
			t.Errorf("steps %v, reported %v, %v behind", g.sets, g.reportedSets, g.behind)
		}
		if s := k.GuestAgentStatus(); !s.Responding || s.Behind > minStep || s.Reason != "" {
			t.Errorf("status %+v", s)
		}
	})
}

// TestAgentFailsAfterSet checks that a correction is reported once the guest agent answers again,
// if the agent stopped answering right after it set the clock.
func TestAgentFailsAfterSet(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		g := &fakeGuest{behind: 3 * time.Second, diesAfterSet: true}
		g.startSyncer(t, true)
		advance(4 * time.Second)
		if len(g.sets) != 1 || len(g.reportedSets) != 0 {
			t.Errorf("unresponsive agent: steps %v, reported %v", g.sets, g.reportedSets)
		}
		g.change(func() { g.silent, g.diesAfterSet = false, false })
		advance(time.Minute)
		if len(g.sets) != 1 || len(g.reportedSets) != 1 || g.reportedSets[0] != 3*time.Second {
			t.Errorf("steps %v, reported %v", g.sets, g.reportedSets)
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
		"another time, nothing lost": {time.Hour, 0, false}, "hardly behind": {minStep, time.Second, true},
	} {
		t.Run(name, func(t *testing.T) {
			bubbletest.Test(t, func(t *testing.T) {
				g := &fakeGuest{behind: test.behind}
				k := g.startSyncer(t, test.resumed)
				if test.lost > 0 {
					k.RecordGuestPause(test.lost)
				}
				advance(5 * time.Minute)
				if len(g.sets) > 0 || g.behind != test.behind {
					t.Errorf("set %v", g.sets)
				}
				if s := k.GuestAgentStatus(); !s.Responding || s.Behind != test.behind {
					t.Errorf("status %+v", s)
				}
			})
		})
	}
}

// TestPauses counts the steps that an hour of checkpoints causes.
func TestPauses(t *testing.T) {
	for name, test := range map[string]struct {
		pausedPerSecond, worstLag time.Duration
		steps                     int
	}{
		"resume":        {12 * time.Millisecond, 1200 * time.Millisecond, 45},
		"busy ft":       {400 * time.Millisecond, 28 * time.Second, 61},
		"hardly paused": {100 * time.Microsecond, maxLag, 1},
	} {
		t.Run(name, func(t *testing.T) {
			bubbletest.Test(t, func(t *testing.T) {
				g := &fakeGuest{}
				k := g.startSyncer(t, false)

				var worst time.Duration
				for range 3600 {
					advance(time.Second)
					g.lose(k, test.pausedPerSecond)
					g.change(func() { worst = max(worst, g.behind) })
				}
				var setCalls int
				g.change(func() { setCalls = g.setCalls }) // the syncer sets the clock once more below
				if worst > test.worstLag || setCalls > test.steps {
					t.Errorf("%v behind at worst, set %d times", worst, setCalls)
				}

				advance(maxCorrectionDelay + pollInterval)
				if g.behind > minStep {
					t.Errorf("a lag of %v was never corrected", g.behind)
				}
				if len(g.reportedSets)+len(g.late)+len(g.offsets) > 0 {
					t.Errorf("reported steps %v, late %v, offsets %v", g.reportedSets, g.late, g.offsets)
				}
			})
		})
	}
}

func TestRefusalIsASignOfLife(t *testing.T) {
	for name, g := range map[string]*fakeGuest{"no hwclock": {ignoresSet: true}, "blocked commands": {refusesAll: true}} {
		t.Run(name, func(t *testing.T) {
			bubbletest.Test(t, func(t *testing.T) {
				k := g.startSyncer(t, false)
				g.lose(k, 3*time.Second)

				for range 600 {
					advance(time.Second)
					status := k.GuestAgentStatus()
					if !status.Responding || !status.LastFailure.IsZero() {
						t.Fatalf("status %+v", status)
					}
				}
				if len(g.late) != 1 || !errors.Is(g.cause, ErrNotSet) || g.setCalls > promptAttempts+10 {
					t.Errorf("reported %v because of %v, after %d attempts", g.late, g.cause, g.setCalls)
				}
			})
		})
	}
}

func TestLagOfAnEarlierSyncer(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		paused := &fakeGuest{behind: 20 * time.Second, inherited: MaxUncorrectedLag}
		paused.startSyncer(t, false)
		onWrongHost := &fakeGuest{behind: time.Hour, inherited: MaxUncorrectedLag}
		onWrongHost.startSyncer(t, false)

		advance(time.Second)
		if paused.behind != 0 || onWrongHost.behind != time.Hour {
			t.Errorf("the clocks are %v and %v behind", paused.behind, onWrongHost.behind)
		}
	})
}

// TestAgentUnreachable checks that a late clock is reported once, and is set when the guest agent
// appears.
func TestAgentUnreachable(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		g := &fakeGuest{silent: true, behind: 2 * time.Second}
		k := g.startSyncer(t, true)
		advance(10 * time.Minute)
		if len(g.late) != 1 || k.GuestAgentStatus().Responding || k.GuestAgentStatus().Reason == "" {
			t.Errorf("late %v, status %+v", g.late, k.GuestAgentStatus())
		}
		if g.dials > 40 {
			t.Errorf("dialled %d times in ten minutes", g.dials)
		}
		g.change(func() { g.silent = false })
		advance(2 * maxRetryDelay)
		if g.behind > minStep || len(g.reportedSets) != 1 || !k.GuestAgentStatus().Responding {
			t.Errorf("%v behind, reported steps %v, status %+v", g.behind, g.reportedSets, k.GuestAgentStatus())
		}
	})
}

// TestNoAgentNothingLost checks that a guest without a guest agent is reported only after it has
// lost minReportedLag.
func TestNoAgentNothingLost(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		g := &fakeGuest{silent: true}
		k := g.startSyncer(t, false)
		k.RecordGuestPause(minReportedLag - time.Millisecond)
		advance(time.Hour)
		if len(g.late) != 0 {
			t.Errorf("late %v", g.late)
		}
		k.RecordGuestPause(time.Millisecond)
		advance(time.Hour)
		if len(g.late) != 1 || g.late[0] != minReportedLag {
			t.Errorf("late %v", g.late)
		}
	})
}

// TestSetIsJudgedByReadback checks that the clock's value, not the guest agent's reply, decides
// whether a correction succeeded.
func TestSetIsJudgedByReadback(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		erroring := &fakeGuest{behind: 5 * time.Second, errsOnSet: true}
		erroring.startSyncer(t, true)
		ignoring := &fakeGuest{behind: 5 * time.Second, ignoresSet: true}
		k := ignoring.startSyncer(t, true)
		advance(5 * time.Minute)
		if erroring.behind != 0 || len(erroring.late) != 0 {
			t.Errorf("an agent that returns an error: %v behind, late %v", erroring.behind, erroring.late)
		}
		if len(ignoring.late) != 1 || !k.GuestAgentStatus().Responding {
			t.Errorf("an agent that does not set the clock: late %v", ignoring.late)
		}
	})
}

// TestPausedGuest checks that a paused guest is not queried, and that its clock is set when it
// continues.
func TestPausedGuest(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		g := &fakeGuest{stopped: true}
		k := g.startSyncer(t, true)
		advance(time.Hour)
		if g.dials != 0 || len(g.late) != 0 {
			t.Errorf("dialled %d times, late %v", g.dials, g.late)
		}
		g.lose(k, time.Hour)
		g.change(func() { g.stopped = false })
		advance(2 * time.Second)
		if g.behind > minStep || k.GuestAgentStatus().Behind > minStep {
			t.Errorf("%v behind", g.behind)
		}
	})
}

// advance advances the fake time by d and waits until all goroutines are idle.
func advance(d time.Duration) {
	time.Sleep(d)
	synctest.Wait()
}

// TestWithAgent checks that the GuestClockSyncer stays disconnected during the callback and
// reconnects right afterwards. A call to a GuestClockSyncer that is not running ends with its
// context.
func TestWithAgent(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		g := &fakeGuest{}
		k := g.startSyncer(t, false)
		advance(5 * time.Second)
		dials := g.dials
		err := k.WithExclusiveGuestAgent(t.Context(), func(context.Context) error {
			advance(time.Minute)
			if g.dials != dials {
				t.Error("the syncer dialled the guest agent during exclusive use")
			}
			return errSilent
		})
		if !errors.Is(err, errSilent) {
			t.Errorf("got %v, want the callback's error", err)
		}
		advance(tickInterval)
		if g.dials != dials+1 {
			t.Errorf("the syncer dialled %d times after exclusive use, want 1", g.dials-dials)
		}
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		if err := NewGuestClockSyncer(Config{Now: time.Now}).WithExclusiveGuestAgent(ctx, nil); !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("without a running syncer: %v", err)
		}
	})
}

// TestBootingGuestIsNotReported checks that nobody is told to install a guest agent that has yet to start.
func TestBootingGuestIsNotReported(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		g := &fakeGuest{silent: true}
		k := g.startSyncer(t, false)
		g.lose(k, 2*minReportedLag)
		advance(3 * time.Minute)

		g.change(func() { g.silent = false })
		advance(time.Hour)
		if len(g.late) != 0 || g.behind > minStep {
			t.Errorf("late %v, and %v behind", g.late, g.behind)
		}
	})
}
