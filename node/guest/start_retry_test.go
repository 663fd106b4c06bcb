package guest

import (
	"context"
	"slices"
	"syscall"
	"testing"
	"time"

	"vmctl/store/bubbletest"
	"vmctl/vm"
)

// unreachableGuards fails every attachment, notes when it was tried, and calls stop at the tenth.
type unreachableGuards struct {
	vm.GuardFinder
	tried []time.Time
	stop  func()
}

func (u *unreachableGuards) Attach(context.Context, string) (vm.Guard, error) {
	u.tried = append(u.tried, time.Now())
	if len(u.tried) == 10 {
		u.stop()
	}
	return nil, syscall.EMFILE
}

// TestFailingAdoptionIsPaced checks that a lasting failure takes neither a processor nor the room of the event log.
func TestFailingAdoptionIsPaced(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		guards := &unreachableGuards{stop: cancel}
		g := newTestGuest(t, "a")
		g.host.Platform.GuardFinder = guards

		g.runAsOwner(ctx)

		var pauses []time.Duration
		for i, at := range guards.tried[1:] {
			pauses = append(pauses, at.Sub(guards.tried[i]))
		}
		// The first retry does not wait, because a running guest gets no lease until it is adopted.
		want := append([]time.Duration{0}, slices.Repeat([]time.Duration{time.Second}, 8)...)
		if !slices.Equal(pauses, want) {
			t.Errorf("the pauses between the attempts were %v, want %v", pauses, want)
		}

		g.recorded.Journal.Flush()
		recorded, err := g.recorded.Journal.EventsAfter(0)
		if err != nil {
			t.Fatal(err)
		}
		failures := 0
		for _, event := range recorded {
			if event.Kind == "start-failed" {
				failures++
			}
		}
		if failures != 1 {
			t.Errorf("the failure was recorded %d times, want once", failures)
		}
	})
}
