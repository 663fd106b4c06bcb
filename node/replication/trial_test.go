package replication

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"vmctl/node/api"
	"vmctl/node/records"
	"vmctl/node/state"
)

// TestVerdictAppliesOnlyToItsKey checks that a cached verdict is not used for other hardware or
// other QEMU builds.
func TestVerdictIsOfAPair(t *testing.T) {
	trials := NewTrials(nil)
	known := trialPair{"shape", "a", "b"}
	trials.learn(known, records.TrialVerdict{Loads: true})
	if v, ok := trials.recall(known); !ok || !v.Loads {
		t.Error("what was learned is forgotten")
	}
	for _, other := range []trialPair{{"shape", "a2", "b"}, {"shape", "a", "b2"}, {"shape2", "a", "b"}, {"shape", "b", "a"}} {
		if _, ok := trials.recall(other); ok {
			t.Errorf("%v is taken for known", other)
		}
	}
}

// TestOnlyRefusalsExpire checks that a negative verdict, which may have a temporary cause, expires
// and that a positive verdict does not.
func TestRefusalIsAskedAgain(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		trials, refused, loads := NewTrials(nil), trialPair{"shape", "a", "b"}, trialPair{"shape", "a", "a"}
		for range 2 {
			news := trials.learn(refused, records.TrialVerdict{Reason: "no memory"})
			if first := trials.learn(loads, records.TrialVerdict{Loads: true}); news != first {
				t.Errorf("news: %v, %v", news, first)
			}
			if _, ok := trials.recall(refused); !ok {
				t.Error("a refusal is forgotten at once")
			}
			time.Sleep(refusalLife)
			if _, ok := trials.recall(refused); ok {
				t.Error("a refusal is believed for ever")
			}
			if _, ok := trials.recall(loads); !ok {
				t.Error("what loads is forgotten")
			}
		}
	})
}

// TestCompatAlarmDoesNotFlap checks that the alarm stays raised while the peer is unreachable and
// across an agent restart.
func TestTrialAlarmDoesNotFlap(t *testing.T) {
	t.Parallel()
	s := newSide(t)
	d, ends := s.test.Desk, false
	s.host.Ends = func() bool { return ends }
	unknown, refused := api.Trial{State: api.TrialUnknown, Reason: "nobody answers"}, api.Trial{State: api.TrialRefused, Reason: "another QEMU"}
	stands := []string{"web/state-would-not-load"}
	s.tellTrial("web", refused)
	d.Want(t, "refused", stands, []string{"web/state-would-not-loadon"})
	s.tellTrial("web", unknown)
	d.Want(t, "the peer is away", stands, nil)
	s.test.Change(func(s *state.State) { s.Trial = api.Trial{State: api.TrialUnknown} })
	s.tellTrial("web", unknown)
	d.Want(t, "another agent, and the peer is away", stands, nil)

	over, cancel := context.WithCancel(t.Context())
	cancel()
	ends = true
	s.KeepTried(over)
	d.Want(t, "the agent ends", stands, nil)
	ends = false
	s.KeepTried(over)
	d.Want(t, "the guest ends", nil, []string{"web/state-would-not-loadoff"})
}
