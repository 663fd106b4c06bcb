package snapshot

import "testing"

func TestEstimateGrowth(t *testing.T) {
	var all []Snapshot
	for _, s := range []struct {
		vm    string
		added int64
	}{{"web", 1000}, {"db", 5000}, {"web", 90}, {"web", 10}, {"db", 200}, {"web", 30}, {"web", 20}, {"once", 700}} {
		all = append(all, Snapshot{Record: Record{VM: s.vm}, AddedBytes: s.added})
	}
	if next := EstimateRepositoryGrowth(all); next != 230 {
		t.Errorf("the next snapshots will add %d bytes, not 230", next)
	}
}

func TestIsSpaceLow(t *testing.T) {
	const gib = 1 << 30
	for _, c := range []struct {
		left, total, next int64
		was, short        bool
	}{
		{6 * gib, 100 * gib, 0, false, false},
		{4 * gib, 100 * gib, 0, false, true},
		{5*gib + gib/2, 100 * gib, 0, true, true}, // space that was low stays low until it is 20% above the threshold
		{30 * gib, 100 * gib, 20 * gib, false, true},
		{41 * gib, 100 * gib, 20 * gib, false, false},
		{11 * gib, 4000 * gib, gib, false, false},
		{0, 0, 0, false, false}, // a file system of size zero is never low on space
	} {
		if short := IsSpaceLow(c.left, c.total, c.next, c.was); short != c.short {
			t.Errorf("%+v: short %t", c, short)
		}
	}
}
