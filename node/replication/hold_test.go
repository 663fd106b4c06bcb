package replication

import (
	"context"
	"errors"
	"slices"
	"testing"
	"time"

	"vmctl/node/replication/mirror"
	"vmctl/node/state/statetest"
	"vmctl/store/bubbletest"
)

// recordedHold returns a slot with a hold that appends what happens to it to steps.
func recordedHold(steps *[]string) *holdSlot {
	slot := &holdSlot{}
	slot.beginHold(&guestHold{
		deadline: time.Now().Add(changeHoldLimit),
		resume:   func() { *steps = append(*steps, "resume") },
		unlock:   func() { *steps = append(*steps, "unlock") },
	})
	return slot
}

// A guest that a stopping agent leaves behind has no mirrors, and must stay paused.
func TestHoldEndsOnce(t *testing.T) {
	for resumes, want := range map[bool][]string{true: {"resume", "unlock"}, false: {"unlock"}} {
		var steps []string
		slot := recordedHold(&steps)

		slot.endHold(resumes)
		slot.releaseGuest()
		if !slices.Equal(steps, want) || slot.IsHoldingGuest() {
			t.Errorf("got %q, want %q; still held: %t", steps, want, slot.IsHoldingGuest())
		}
	}
}

func TestHoldExpires(t *testing.T) {
	for name, test := range map[string]struct {
		resync mirror.State
		want   time.Duration
	}{
		"at its deadline":                 {mirror.State{}, changeHoldLimit + minRetryDelay},
		"early if the resync is too long": {mirror.State{Phase: mirror.Resync, Compared: 1, Total: 1000}, minRateSample + minRetryDelay},
	} {
		bubbletest.Test(t, func(t *testing.T) {
			began := time.Now()
			test.resync.ResyncStartedAt = began
			var steps []string
			var cause error

			recordedHold(&steps).expireHold(t.Context(), func() mirror.State { return test.resync }, func(err error) { cause = err })
			if !errors.Is(cause, errHoldExpired) || time.Since(began) != test.want {
				t.Errorf("%s: the link has ended after %v with %v", name, time.Since(began), cause)
			}
			if len(steps) > 0 {
				t.Errorf("%s: the hold has ended before the replica was outdated: %q", name, steps)
			}
		})
	}
}

func TestHeldGuestContinuesOnlyWithAnOutdatedReplica(t *testing.T) {
	g := statetest.NewGuest(t, "a")
	var steps []string
	eligibility := &failoverEligibility{guest: g.Guest, host: newTestService(g, ""), hold: recordedHold(&steps)}

	ctx, cancel := context.WithCancel(t.Context())
	cancel() // no lease core confirms the request
	eligibility.abandonHold(ctx, errDisk)
	if len(steps) > 0 {
		t.Fatalf("the replica is still eligible for failover: %q", steps)
	}

	statetest.SetState(g.Guest, func(s *statetest.StateFields) { s.Detached = true })
	eligibility.abandonHold(t.Context(), errDisk)
	if !slices.Contains(steps, "resume") {
		t.Error("the guest stays held with an outdated replica")
	}
}
