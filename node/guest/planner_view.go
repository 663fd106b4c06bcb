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
func plannerObserver(planner Planner, id string) func(*state.State) {
	var lastSent scheduler.Guest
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
func plannerView(id string, s *state.State) scheduler.Guest {
	spec, failingOver := s.Record().Spec, s.Failover() != nil && s.Failover().Epoch == s.Epoch() && s.IsOwner()
	return scheduler.Guest{
		ID: ha.GuestID(id), Name: spec.Name, Policy: policyOf(spec), Home: spec.Recovery.Home, Run: s.ShouldRun(),
		Mine: s.IsOwner(), Epoch: s.Epoch(), Covered: spec.Protection.Level != vm.ProtectNone,
		Taking: failingOver, Resumable: failingOver && s.Failover().Level != ha.LevelRestart && !s.MemoryLost(),
		Running: s.IsRunning(), Looking: s.IsOwner() && (!s.Probed() || s.Deadline() == 0 && s.Failover() == nil), GaveUp: s.Local().GaveUp,
		Synced: s.Phase() == state.Synced && spec.Protection.Resumes(), Alarm: s.Alarm(),
	}
}

// policyOf converts a spec's recovery settings to the planner's policy.
func policyOf(spec vm.Spec) scheduler.Policy {
	r := spec.Recovery.Defaults()
	return scheduler.Policy{
		Action: scheduler.StartMethod(r.Action), Priority: r.Priority, After: r.After, Attempts: r.Attempts, Backoff: r.Backoff(),
		Failback: scheduler.Failback(r.Failback), Settle: r.Settle(),
	}
}
