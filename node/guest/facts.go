package guest

import (
	"reflect"

	"vmctl/ha"
	"vmctl/ha/scheduler"
	"vmctl/node/state"
	"vmctl/vm"
)

// plannerObserver returns a state observer that reports changes of a guest to the planner. The
// observer ignores a removed guest: clean reports the removal once, and any later update would add
// the guest to the planner again.
func facts(planner Planner, id string) func(*state.State) {
	var told scheduler.Guest
	return func(s *state.State) {
		if s.Gone {
			return
		}
		if facts := factsOf(id, s); !reflect.DeepEqual(facts, told) {
			told = facts
			planner.Tell(facts)
		}
	}
}

// plannerView converts a guest's state to the planner's view of it.
func factsOf(id string, s *state.State) scheduler.Guest {
	spec, taking := s.Record.Spec, s.Taking != nil && s.Taking.Epoch == s.Epoch && s.Mine()
	return scheduler.Guest{
		ID: ha.GuestID(id), Name: spec.Name, Policy: policyOf(spec), Home: spec.Recovery.Home, Run: s.Wanted(),
		Mine: s.Mine(), Epoch: s.Epoch, Covered: spec.Protection.Level != vm.ProtectNone,
		Taking: taking, Resumable: taking && s.Taking.Level != ha.LevelRestart && !s.Bare,
		Running: s.Running(), Looking: s.Mine() && (!s.Known || s.Deadline == 0 && s.Taking == nil), GaveUp: s.Place.GaveUp,
		Synced: s.Phase == state.Synced && spec.Protection.Resumes(), Alarm: s.Alarm,
	}
}

// policyOf converts a spec's recovery settings to the planner's policy.
func policyOf(spec vm.Spec) scheduler.Policy {
	r := spec.Recovery.Defaults()
	return scheduler.Policy{
		Action: scheduler.How(r.Action), Priority: r.Priority, After: r.After, Attempts: r.Attempts, Backoff: r.Backoff(),
		Failback: scheduler.Failback(r.Failback), Settle: r.Settle(),
	}
}
