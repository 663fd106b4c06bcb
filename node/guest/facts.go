package guest

import (
	"reflect"

	"vmctl/ha"
	"vmctl/ha/scheduler"
	"vmctl/node/state"
	"vmctl/vm"
)

// facts tells the planner of starts what has changed of a guest. That one is gone is
// told once, by clean: what followed would bring it back.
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

// factsOf is the guest as the planner sees it.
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

// policyOf gives the words of a spec to the planner.
func policyOf(spec vm.Spec) scheduler.Policy {
	r := spec.Recovery.Defaults()
	return scheduler.Policy{
		Action: scheduler.How(r.Action), Priority: r.Priority, After: r.After, Attempts: r.Attempts, Backoff: r.Backoff(),
		Failback: scheduler.Failback(r.Failback), Settle: r.Settle(),
	}
}
