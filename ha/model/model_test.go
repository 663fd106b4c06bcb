package model

import (
	"flag"
	"fmt"
	"strings"
	"testing"
	"time"

	"vmctl/ha"
)

var (
	depth  = flag.Int("ha.model.depth", 0, "search depth in transitions; 0 selects the default bounds")
	faults = flag.Int("ha.model.faults", 2, "maximum number of faults on one path, with -ha.model.depth")
)

// deep is set by the build tag "long".
var deep bool

// TestSafe checks that the search finds no violation in the unmodified protocol.
func TestSafe(t *testing.T) {
	bounds := []SearchBounds{
		{Depth: 11, Faults: 1},
		{Depth: 6, Faults: 2},
		{Depth: 9, Faults: 2, FaultKinds: []TransitionKind{Isolate, Restart, Pause, Drift}},
		{Depth: 7, Faults: 1, Guests: 2},
		{Depth: 10, Faults: 3, FaultKinds: []TransitionKind{Isolate, Switchover}},
		{Depth: 9, Faults: 3, FaultKinds: []TransitionKind{SetLease, Isolate}},
		{Depth: 6, Faults: 3, FaultKinds: []TransitionKind{SetLease, Isolate, Restart}},
		{Mode: ha.ModePreferredNode, Depth: 9, Faults: 2, FaultKinds: []TransitionKind{SetLease, CutLink}},
		{Mode: ha.ModeFence, Depth: 12, Faults: 1},
		{Mode: ha.ModeFence, Depth: 7, Faults: 2},
		{Mode: ha.ModeFence, Depth: 18, Faults: 1, FaultKinds: []TransitionKind{CutLink, Isolate}},
		{Mode: ha.ModeFence, Depth: 8, Faults: 1, Guests: 2},
		{Mode: ha.ModePreferredNode, Depth: 11, Faults: 1, Guests: 2},
		{Mode: ha.ModePreferredNode, Depth: 6, Faults: 2},
		{FastFailover: true, Depth: 10, Faults: 1},
		{FastFailover: true, Depth: 6, Faults: 2},
		{FastFailover: true, Depth: 8, Faults: 3, FaultKinds: []TransitionKind{OpenGate, CutLink, Restart}},
		{FastFailover: true, Depth: 8, Faults: 3, FaultKinds: []TransitionKind{OpenGate, Isolate, Restart}},
		{FastFailover: true, Mode: ha.ModePreferredNode, Depth: 6, Faults: 2},
	}
	if !deep {
		bounds = []SearchBounds{
			{Depth: 7, Faults: 1}, {Depth: 3, Faults: 2}, {Depth: 5, Faults: 1, Guests: 2},
			{Mode: ha.ModeFence, Depth: 8, Faults: 1}, {Mode: ha.ModePreferredNode, Depth: 6, Faults: 1, Guests: 2},
			{FastFailover: true, Depth: 5, Faults: 2, FaultKinds: []TransitionKind{OpenGate, Isolate}},
		}
	}
	if *depth > 0 {
		bounds = []SearchBounds{{Depth: *depth, Faults: *faults}}
	}
	for _, b := range bounds {
		t.Run(fmt.Sprintf("%+v", b), func(t *testing.T) {
			t.Parallel()
			at := time.Now()
			r := SearchForViolation(b)
			t.Logf("%d states, %d transitions, depth %d, largest frontier %d, %v",
				r.States, r.Transitions, r.Depth, r.MaxWidth, time.Since(at).Round(time.Millisecond))
			if r.Violation != "" {
				t.Errorf("%s", strings.Join(r.Trace, "\n"))
			}
			if r.States < 1000 {
				t.Errorf("only %d states: the search covers too little", r.States)
			}
		})
	}
}

func TestGuestFailsOverAfterTheWitnessHasMissedASwitchover(t *testing.T) {
	w := initialState(SearchBounds{})
	for _, transition := range []Transition{{Isolate, witnessIndex, 0}, {Switchover, 0, 0}, {PowerOff, 1, 0}, {RestoreLink, 0, witnessIndex}} {
		w.apply(transition)
		for range 6 {
			w.apply(Transition{Kind: PassSecond})
		}
	}

	if w.violation != "" || !w.executes(0, 0) {
		t.Error(w.summary(w.violation))
	}
}
