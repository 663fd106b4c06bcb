package scheduler

import (
	"testing"
	"time"
)

func TestOrderRefusesCyclesAndUnknownNames(t *testing.T) {
	known := map[string][]string{"db": nil, "cache": {"db"}, "app": {"cache"}, "web": {"app"}, "old": {"old2"}, "old2": {"old"}}
	for _, test := range []struct {
		name  string
		after []string
		want  string
	}{
		{"web", []string{"db", "app"}, ""},
		{"new", []string{"web"}, ""},
		{"new", []string{"old"}, ""}, // a cycle among other guests is ignored
		{"web", nil, ""},
		{"db", []string{"web"}, `recovery after "web": they would wait for each other (db after web after app after cache after db)`},
		{"db", []string{"cache"}, `recovery after "cache": they would wait for each other (db after cache after db)`},
		{"web", []string{"bd"}, `recovery after "bd": there is no guest of that name`},
	} {
		if got := StartOrderProblem(test.name, test.after, known); got != test.want {
			t.Errorf("%s after %v: %q, want %q", test.name, test.after, got, test.want)
		}
	}
}

func TestBackOffIsCapped(t *testing.T) {
	p := NewRecoveryPlanner("b", DefaultRecoveryTiming())
	g := &guest{GuestStateReport: GuestStateReport{Policy: policy(nil)}}
	for failed, want := range map[int]time.Duration{1: 5 * second, 2: 10 * second, 3: 20 * second, 8: maxBackoff, 1000: maxBackoff} {
		g.failed = failed
		if got := p.backOffFor(g); got != want {
			t.Errorf("after %d failed starts: %v, want %v", failed, got, want)
		}
	}
	g.Policy.Backoff = 0
	if got := p.backOffFor(g); got != 0 {
		t.Errorf("with back-off disabled: %v", got)
	}
}

func TestIsFailedStart(t *testing.T) {
	timing := DefaultRecoveryTiming()
	for _, test := range []struct {
		counts bool
		ran    time.Duration
		want   bool
	}{{true, 0, true}, {true, timing.StableAfter - 1, true}, {true, timing.StableAfter, false}, {false, 0, false}} {
		if got := (AttemptGuestStart{EarlyCrashIsFailure: test.counts}).IsFailedStart(test.ran, timing); got != test.want {
			t.Errorf("counts %v, ran %v: %v", test.counts, test.ran, got)
		}
	}
}

// Changing a guest's failback policy to never removes the pending failback from its state.
func TestFailbackNeverClearsState(t *testing.T) {
	b := newHarness(t)
	b.addPeerGuest("web", withFailback)
	b.peerDies()
	b.takeOver("web")
	b.run(2 * second)
	if state := b.planner.RecoveryStatus("web"); state.Phase != PhaseRunning || state.Text == "" {
		t.Fatalf("after the failover: %+v", state)
	}
	b.change("web", func(g *GuestStateReport) { g.Policy.Failback = FailbackNever })
	if state := b.planner.RecoveryStatus("web"); state != (RecoveryStatus{Phase: PhaseRunning}) {
		t.Errorf("after disabling failback: %+v", state)
	}
	b.change("web", func(g *GuestStateReport) { g.Policy.Failback = FailbackWhenSynced })
	if state := b.planner.RecoveryStatus("web"); state.Text == "" {
		t.Errorf("after enabling failback again: %+v", state)
	}
}
