package guest

import (
	"reflect"

	"vmctl/ha"
	"vmctl/ha/scheduler"
	"vmctl/node/state"
	"vmctl/vm"
)

// plannerObserver returns a callback that reports changes of a guest's state to the start planner.
// The callback ignores a removed guest: Guest.clean reports the removal once, and any later update
// would add the guest to the planner again.
func plannerObserver(planner StartPlannerEventSink, id string) func(*state.State) {
	var lastSent scheduler.GuestStateReport
	return func(s *state.State) {
		if s.Removed() {
			return
		}
		if view := plannerView(id, s); !reflect.DeepEqual(view, lastSent) {
			lastSent = view
			planner.Submit(view)
		}
	}
}

// plannerView converts a guest's state to the planner's view of it.
func plannerView(id string, s *state.State) scheduler.GuestStateReport {
	spec, failingOver := s.Record().Spec, s.PendingFailover() != nil && s.PendingFailover().Epoch == s.Epoch() && s.IsOwner()
	return scheduler.GuestStateReport{
		ID: ha.GuestID(id), Name: spec.Name, Policy: policyOf(spec), Home: spec.Recovery.Home, Run: s.ShouldRun(),
		Mine: s.IsOwner(), Epoch: s.Epoch(), Covered: spec.Protection.Level != vm.ProtectNone && !s.IsUnseated(), Partner: s.Partner(),
		Taking: failingOver, Resumable: failingOver && s.PendingFailover().Level != ha.LevelRestart && !s.ReplicaMemoryLost() && !s.ReplicaHasMigrationRound(),
		Fast:    failingOver && s.PendingFailover().Fast,
		Running: s.IsRunning(), Looking: s.IsOwner() && (!s.CheckedForLeftoverQEMU() || s.LeaseDeadline() == 0 && s.PendingFailover() == nil), GaveUp: s.LocalState().GaveUp,
		Synced: s.ReplicationPhase() == state.Synced && s.Record().OwnProtection().ResumesOnFailover(), Alarm: s.AlarmText(),
	}
}

// policyOf converts a spec's recovery settings to the planner's policy.
func policyOf(spec vm.Spec) scheduler.RecoveryPolicy {
	r := spec.Recovery.WithDefaults()
	return scheduler.RecoveryPolicy{
		Action: scheduler.FailoverStartMethod(r.Action), Priority: r.Priority, After: r.After, Attempts: r.Attempts, Backoff: r.StartBackoff(),
		Failback: scheduler.FailbackPolicy(r.Failback), Settle: r.FailbackDelay(),
	}
}
