//go:build !race

package model

import (
	"slices"
	"strings"
	"testing"

	"vmctl/ha"
	"vmctl/ha/golden"
)

// TestUnsafe checks that the search finds a shortest counterexample for each protocol variant that
// lacks one rule. A search that cannot fail proves nothing.
func TestUnsafe(t *testing.T) {
	for v, u := range map[UnsafeProtocolVariant]struct {
		mode  ha.TiebreakerMode
		depth int
		only  []TransitionKind
	}{
		LeaseFromReceipt:          {ha.ModeWitness, 12, []TransitionKind{Isolate, DelayMessages}},
		TimerStopsOnSuspend:       {ha.ModeWitness, 12, []TransitionKind{CutLink, Suspend}},
		LeaseEnforcedWithoutGuard: {ha.ModeWitness, 12, []TransitionKind{Pause, Crash, Isolate}},
		ForgetfulWitness:          {ha.ModeWitness, 12, []TransitionKind{Isolate, Restart}},
		PingTargetAsTiebreaker:    {ha.ModeWitness, 12, []TransitionKind{CutLink, Isolate, Crash}},
		NoArbiter:                 {ha.ModeWitness, 12, []TransitionKind{CutLink, Isolate, Crash}},
		UnconfirmedFence:          {ha.ModeFence, 12, []TransitionKind{CutLink, Pause}},
		StaleHeartbeatAccepted:    {ha.ModeFence, 20, []TransitionKind{CutLink}},
		GateOpensUnanswered:       {ha.ModeWitness, 12, []TransitionKind{OpenGate, Isolate}},
		WitnessAssumesGate:        {ha.ModeWitness, 12, []TransitionKind{OpenGate, CutLink}},
		WitnessTrustsStandby:      {ha.ModeWitness, 12, []TransitionKind{CutLink}},
	} {
		only := u.only
		t.Run(string(v), func(t *testing.T) {
			t.Parallel()
			b := SearchBounds{Mode: u.mode, Depth: u.depth, Faults: 2, Variant: v, FaultKinds: only}
			if b.FastFailover = slices.Contains(only, OpenGate); v == WitnessAssumesGate {
				b.Faults = 3
			}
			r := SearchForViolation(b)
			if r.Violation == "" {
				t.Fatalf("no counterexample in %d states", r.States)
			}
			if r.States < 20_000 { // larger searches are too expensive to run twice
				b.Depth, b.Variant = r.Depth, ""
				if safe := SearchForViolation(b); safe.Violation != "" {
					t.Errorf("the unmodified protocol also fails: %s", strings.Join(safe.Trace, "\n"))
				}
			}
			t.Logf("%d transitions, %d states: %s", len(r.Trace)-2, r.States, r.Violation)
			golden.Compare(t, string(v)+".golden", strings.Join(r.Trace, "\n")+"\n")
		})
	}
}
