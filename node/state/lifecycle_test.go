package state_test

import (
	"testing"
	"time"

	"vmctl/ha"
	"vmctl/ha/scheduler"
	"vmctl/node/records"
	"vmctl/node/replication/checkpoint"
	"vmctl/node/state"
	"vmctl/node/state/statetest"
)

func setRun(t *testing.T, g *statetest.Guest, run bool) {
	t.Helper()
	if err := g.UpdateRecord(func(r *records.Guest) { r.Run = run }); err != nil {
		t.Fatal(err)
	}
}

// permit returns the planner's permission to start in epoch 1.
func permit(g *statetest.Guest) *scheduler.AttemptGuestStart {
	g.PermitStart(scheduler.AttemptGuestStart{Epoch: 1})
	return g.State().PermittedStartAttempt()
}

// wakes reports whether transition wakes the guest's waiters.
func wakes(g *statetest.Guest, transition func()) bool {
	_, changed := g.Watch()
	transition()
	select {
	case <-changed:
		return true
	default:
		return false
	}
}

// TestLifecycle takes one guest through every stage.
func TestLifecycle(t *testing.T) {
	t.Parallel()
	g := statetest.NewGuest(t, "a")
	start := func() { g.BeginStart(permit(g)) }
	for i, step := range []struct {
		transition func()
		want       state.LifecycleStage
	}{
		{g.WakeWaiters, state.CheckingForLeftoverQEMU},
		{g.FinishLeftoverQEMUCheck, state.Stopped},
		{func() { g.BeginOfflineMigration() }, state.MigratingOffline},
		{g.EndOfflineMigration, state.Stopped},
		{func() { setRun(t, g, true) }, state.StartPending},
		{start, state.Starting},
		{g.AbortStart, state.StartPending},
		{func() { g.MarkFailed("no room") }, state.Failed},
		{g.ResetFailures, state.StartPending},
		{func() { g.FailAndDelayStart("no room", time.Second) }, state.Failed},
		{start, state.Starting},
		{func() { g.FinishStart(&state.Machine{}) }, state.Running},
		{func() { g.BeginPlannedStop(time.Hour) }, state.Stopping},
		{func() { g.EndPlannedStop(true) }, state.Running},
		{func() { g.EndQEMUSupervision(true) }, state.Exiting},
		{g.FinishQEMUExitHandling, state.StartPending}, // the successful start has cleared the failure
		{func() { g.YieldOwnership(ha.GiveUpOwnership{Owner: "b", Epoch: 2}) }, state.NotOwnedHere},
		{func() { g.TakeOver(ha.TakeOver{Epoch: 3, Run: true}) }, state.StartPending},
		{g.MarkRemoved, state.Removed},
	} {
		if !wakes(g, step.transition) {
			t.Errorf("step %d wakes no waiter", i)
		}
		if got := g.State().Lifecycle(); got != step.want {
			t.Fatalf("step %d leads to %q, want %q", i, got, step.want)
		}
	}
}

// TestBeginStartRefuses checks each event that invalidates a permitted start.
func TestBeginStartRefuses(t *testing.T) {
	t.Parallel()
	for name, event := range map[string]func(*statetest.Guest){
		"stop request": func(g *statetest.Guest) { setRun(t, g, false) },
		"new owner":    func(g *statetest.Guest) { g.SetOwner("b", 2) },
		"newer plan":   func(g *statetest.Guest) { permit(g) },
		"offline migration": func(g *statetest.Guest) {
			setRun(t, g, false)
			g.BeginOfflineMigration()
			setRun(t, g, true)
		},
	} {
		g := statetest.NewGuest(t, "a")
		g.FinishLeftoverQEMUCheck()
		setRun(t, g, true)
		plan := permit(g)
		if event(g); g.BeginStart(plan) || g.State().Starting() {
			t.Errorf("%s: BeginStart was not refused", name)
		}
	}
}

// TestPermitStartIgnoresStalePlans checks that only the owner's current epoch gets a start.
func TestPermitStartIgnoresStalePlans(t *testing.T) {
	t.Parallel()
	if permit(statetest.NewGuest(t, "b")) != nil {
		t.Error("a start was permitted for the peer's guest")
	}
	g := statetest.NewGuest(t, "a")
	if g.SetOwner("a", 2); permit(g) != nil {
		t.Error("the plan of an earlier epoch is accepted")
	}
}

// TestBeginOfflineMigrationRefuses checks that only a guest that stays stopped migrates offline.
func TestBeginOfflineMigrationRefuses(t *testing.T) {
	t.Parallel()
	for name, change := range map[string]func(*statetest.StateFields){
		"probing":    func(s *statetest.StateFields) { s.Probed = false },
		"should run": func(s *statetest.StateFields) { s.Record.Run = true },
		"starting":   func(s *statetest.StateFields) { s.Starting = true },
		"running":    func(s *statetest.StateFields) { s.Machine = &state.Machine{} },
	} {
		g := statetest.NewGuest(t, "a")
		g.FinishLeftoverQEMUCheck()
		if statetest.SetState(g, change); g.BeginOfflineMigration() || g.State().MigratingOffline() {
			t.Errorf("%s: BeginOfflineMigration was not refused", name)
		}
	}
}

// TestStartDelay checks which transitions keep the start delay and count a restart.
func TestStartDelay(t *testing.T) {
	t.Parallel()
	g := statetest.NewGuest(t, "a")
	for i, step := range []struct {
		transition func()
		delayed    bool
		restarts   int
	}{
		{func() { g.BeginPlannedStop(time.Hour) }, true, 0},
		{func() { g.EndPlannedStop(false) }, true, 0},
		{func() { g.EndPlannedStop(true) }, false, 0},
		{func() { g.ScheduleRestart(time.Hour) }, true, 1},
		{func() { g.CountRestart(time.Now()) }, true, 2},
		{g.ClearStartDelay, false, 2},
		{g.BeginStopForNodeShutdown, false, 2},
		{func() { g.FailAndDelayStart("no room", time.Hour) }, true, 2},
		{g.ResetFailures, false, 0},
	} {
		step.transition()
		if s := g.State(); s.NoStartBefore().After(time.Now()) != step.delayed || len(s.RestartTimes()) != step.restarts {
			t.Errorf("step %d: no start before %v, %d restarts", i, s.NoStartBefore(), len(s.RestartTimes()))
		}
	}
}

// TestReplicationPhases checks that a new replication attempt clears the displayed reason only if
// the previous attempt set it.
func TestReplicationPhases(t *testing.T) {
	t.Parallel()
	g := statetest.NewGuest(t, "a")
	for i, step := range []struct {
		transition func()
		phase      state.ReplicationPhase
		reason     string
	}{
		{func() { g.SetReplicationPhaseOutdated("lost") }, state.Outdated, "lost"},
		{func() { g.BeginReplicationAttempt(state.Connecting, false, "lost") }, state.Connecting, "lost"},
		{func() { g.BeginReplicationAttempt(state.Connecting, true, "other") }, state.Connecting, "lost"},
		{func() { g.BeginReplicationAttempt(state.Resync, true, "lost") }, state.Resync, ""},
		{g.MarkReplicaSynced, state.Synced, ""},
		{g.MarkUnreplicated, state.Unreplicated, ""},
	} {
		step.transition()
		if s := g.State(); s.ReplicationPhase() != step.phase || s.ReplicationPhaseReason() != step.reason {
			t.Errorf("step %d: phase %s, reason %q", i, s.ReplicationPhase(), s.ReplicationPhaseReason())
		}
	}
}

// TestTestAndSet checks the transitions whose result depends on an earlier one.
func TestTestAndSet(t *testing.T) {
	t.Parallel()
	g := statetest.NewGuest(t, "a")
	if !g.BeginFTBenchmark() || g.BeginFTBenchmark() {
		t.Error("exactly one measurement must begin")
	}
	if g.EndFTBenchmark(); !g.BeginFTBenchmark() {
		t.Error("no measurement begins after the first has ended")
	}
	if wakes(g, g.MarkReplicaDiffers) || !g.ClearReplicaDiffers() || g.ClearReplicaDiffers() {
		t.Error("MarkReplicaDiffers must wake no waiter, and ClearReplicaDiffers must succeed exactly once")
	}
	g.UpdateMigrationThrottle(func(*checkpoint.MigrationThrottle) {
		t.Error("ChangeMigrationPace ran its callback without a migration")
	})
}
