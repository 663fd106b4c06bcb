package state

import (
	"testing"
	"time"

	"vmctl/vm"
)

// TestStatusCache checks that a guest counts as running only while QEMU answers and has reported no
// change.
func TestLately(t *testing.T) {
	at := func(seconds int) time.Time { return time.Unix(int64(1000+seconds), 0) }
	var l Lately
	want := func(seconds int, runs bool, why string) {
		t.Helper()
		if l.Runs(at(seconds)) != runs {
			t.Errorf("%s: it runs: %t", why, !runs)
		}
	}
	l.Answered(&vm.UsageDisks{Asked: at(0)})
	want(0, false, "never asked")
	l.Ran(at(0))
	want(1, true, "just asked")
	want(15, false, "it has not answered for long")
	l.Answered(nil)
	want(5, false, "it does not answer")
	l.Answered(&vm.UsageDisks{Asked: at(5)})
	want(5, true, "it answers again")
	if l.Answered(&vm.UsageDisks{Asked: at(4)}); !l.Disks(at(5)).Asked.Equal(at(5)) {
		t.Error("an older answer has replaced a newer one")
	}
	l.Changed(at(6))
	l.Ran(at(5))
	want(6, false, "paused while it was asked")
	l.Ran(at(7))
	l.Answered(&vm.UsageDisks{Asked: at(70)})
	want(70, false, "asked long ago")
}
