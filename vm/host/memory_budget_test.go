package host

import (
	"testing"
	"time"
)

// When less than half of the reserve is free, RAM copies are evicted one at a time, largest first,
// with a growing backoff per guest. New copies are allowed only while more than the reserve is
// free.
func TestMemoryBudget(t *testing.T) {
	const reserve = 1000
	b := NewCheckpointRAMBudget(reserve)
	now := time.Unix(1000, 0)
	copies := []CheckpointRAMCopy{{"small", 10}, {"large", 90}, {"none", 0}}
	update := func(available int64, want string) {
		t.Helper()
		if victim, short := b.UpdateAndPickCopyToEvict(now, available, copies); victim.Guest != want || short != (want != "") {
			t.Errorf("%d available: victim %q, low on memory %t; want %q", available, victim.Guest, short, want)
		}
	}
	wantNewAllowance := func(guest string, want int64) {
		t.Helper()
		if got := b.AllowedGrowthBytes(guest, false, now); got != want {
			t.Errorf("bytes allowed for %s: %d, want %d", guest, got, want)
		}
	}
	wantGrowAllowance := func(guest string, want int64) {
		t.Helper()
		if got := b.AllowedGrowthBytes(guest, true, now); got != want {
			t.Errorf("bytes allowed for %s, which has a copy: %d, want %d", guest, got, want)
		}
	}
	update(5000, "")
	wantNewAllowance("small", 4000)
	update(700, "") // no new copies, but existing ones stay
	wantNewAllowance("small", 0)
	wantGrowAllowance("small", 200)
	update(400, "large")
	wantNewAllowance("large", -1)
	wantGrowAllowance("large", -1)
	wantNewAllowance("small", 0)
	wantGrowAllowance("small", 0)
	copies[1].Bytes = 0
	update(400, "") // the evicted copy's memory is still being freed
	now = now.Add(evictionInterval)
	update(400, "small")
	copies[0].Bytes = 0
	now = now.Add(evictionInterval)
	update(400, "") // nothing is left to evict
	now = now.Add(minEvictionBackoff)
	update(5000, "")
	wantNewAllowance("large", 4000)
	copies[1].Bytes = 90
	update(100, "large")
	now = now.Add(minEvictionBackoff)
	wantNewAllowance("large", -1) // the backoff has doubled
	now = now.Add(minEvictionBackoff)
	wantNewAllowance("large", 0)
	for range 10 {
		update(100, "large")
		now = now.Add(maxEvictionBackoff)
	}
	if duration := b.backoffs["large"].duration; duration != maxEvictionBackoff {
		t.Errorf("the backoff is capped at %v, want maxEvictionBackoff", duration)
	}
	now = now.Add(evictionBackoffReset + time.Second)
	update(5000, "")
	if len(b.backoffs) != 0 {
		t.Errorf("the backoffs were not cleared: %v", b.backoffs)
	}
}

func TestDefaultMemoryReserve(t *testing.T) {
	for total, want := range map[int64]int64{512 * mib: 128 * mib, 4 * gib: 256 * mib, 20 * gib: gib, 256 * gib: 2 * gib} {
		if got := DefaultMemoryReserve(total); got != want {
			t.Errorf("of %d: %d, want %d", total, got, want)
		}
	}
}
