package state

import (
	"testing"
	"time"

	"vmctl/vm"
)

// TestStatusCache checks that a guest counts as running only while QEMU answers and has reported no
// change.
func TestStatusCache(t *testing.T) {
	at := func(seconds int) time.Time { return time.Unix(int64(1000+seconds), 0) }
	var l StatusCache
	want := func(seconds int, runs bool, why string) {
		t.Helper()
		if l.IsKnownRunning(at(seconds)) != runs {
			t.Errorf("%s: IsKnownRunning = %t", why, !runs)
		}
	}
	l.SetDiskStats(&vm.DiskStatsSample{QueriedAt: at(0)})
	want(0, false, "never asked")
	l.MarkRunning(at(0))
	want(1, true, "just asked")
	want(15, false, "it has not answered for long")
	l.SetDiskStats(nil)
	want(5, false, "it does not answer")
	l.SetDiskStats(&vm.DiskStatsSample{QueriedAt: at(5)})
	want(5, true, "it answers again")
	if l.SetDiskStats(&vm.DiskStatsSample{QueriedAt: at(4)}); !l.DiskStats(at(5)).QueriedAt.Equal(at(5)) {
		t.Error("older disk stats replaced newer ones")
	}
	l.InvalidateRunState(at(6))
	l.MarkRunning(at(5))
	want(6, false, "paused while it was asked")
	l.MarkRunning(at(7))
	l.SetDiskStats(&vm.DiskStatsSample{QueriedAt: at(70)})
	want(70, false, "asked long ago")
}
