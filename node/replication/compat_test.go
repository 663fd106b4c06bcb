package replication

import (
	"context"
	"testing"
	"time"

	"vmctl/node/model"
	"vmctl/node/records"
	"vmctl/store/bubbletest"
)

// TestVerdictAppliesOnlyToItsKey checks that a cached verdict is not used for other hardware or
// other QEMU builds.
func TestVerdictAppliesOnlyToItsKey(t *testing.T) {
	checker := newCompatChecker(nil)
	known := compatKey{"shape", "a", "b"}
	checker.store(known, records.QEMUCompatCheckResult{Loads: true})
	if v, ok := checker.lookup(known); !ok || !v.Loads {
		t.Error("the stored result is not cached")
	}
	for _, other := range []compatKey{{"shape", "a2", "b"}, {"shape", "a", "b2"}, {"shape2", "a", "b"}, {"shape", "b", "a"}} {
		if _, ok := checker.lookup(other); ok {
			t.Errorf("unexpected cache hit for %v", other)
		}
	}
}

// TestOnlyRefusalsExpire checks that a negative verdict, which may have a temporary cause, expires
// and that a positive verdict does not.
func TestOnlyRefusalsExpire(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		checker, refused, loads := newCompatChecker(nil), compatKey{"shape", "a", "b"}, compatKey{"shape", "a", "a"}
		for range 2 {
			changed := checker.store(refused, records.QEMUCompatCheckResult{Reason: "no memory"})
			if first := checker.store(loads, records.QEMUCompatCheckResult{Loads: true}); changed != first {
				t.Errorf("news: %v, %v", changed, first)
			}
			if _, ok := checker.lookup(refused); !ok {
				t.Error("a refusal expired immediately")
			}
			time.Sleep(refusalTTL)
			if _, ok := checker.lookup(refused); ok {
				t.Error("a refusal never expires")
			}
			if _, ok := checker.lookup(loads); !ok {
				t.Error("a successful check expired")
			}
		}
	})
}

// TestCompatAlarmDoesNotFlap checks that the alarm stays raised while the peer is unreachable and
// across an agent restart.
func TestCompatAlarmDoesNotFlap(t *testing.T) {
	t.Parallel()
	s := newTestPrimary(t)
	d, guests := s.test.EventFixture, &fakeGuests{}
	s.host.Guests = guests
	unknown, refused := model.Trial{State: model.TrialUnknown, Reason: "nobody answers"}, model.Trial{State: model.TrialRefused, Reason: "another QEMU"}
	raised := []string{"web/state-would-not-load"}
	s.reportCompat("web", refused)
	d.WantAlarmsAndNotifications(t, "refused", raised, []string{"web/state-would-not-loadon"})
	s.reportCompat("web", unknown)
	d.WantAlarmsAndNotifications(t, "the peer is away", raised, nil)
	s.test.SetQEMUCompatCheckResult(model.Trial{State: model.TrialUnknown})
	s.reportCompat("web", unknown)
	d.WantAlarmsAndNotifications(t, "another agent, and the peer is away", raised, nil)

	canceled, cancel := context.WithCancel(t.Context())
	cancel()
	guests.isAgentStopping = true
	s.WatchPeerQEMUCompat(canceled)
	d.WantAlarmsAndNotifications(t, "the agent ends", raised, nil)
	guests.isAgentStopping = false
	s.WatchPeerQEMUCompat(canceled)
	d.WantAlarmsAndNotifications(t, "the guest ends", nil, []string{"web/state-would-not-loadoff"})
}
