package sim

import (
	"cmp"
	"runtime"
	"testing"
)

// TestStoppedGuestSchedules runs random schedules in which standbys ask for stopped guests.
func TestStoppedGuestSchedules(t *testing.T) {
	count := defaultSchedules / 32
	if underRace {
		count = 5
	}
	count = cmp.Or(*schedules, count)
	options := func(seed uint64) Options { return Options{Seed: seed, StoppedGuests: true} }
	total, failures := SweepSeeds(*seed, uint64(count), runtime.GOMAXPROCS(0), options)
	t.Logf("%d takeovers of stopped guests in %s", total.StoppedTakeOvers, total.Summary(len(failures)))
	for _, f := range failures {
		t.Errorf("%v\nreplay with: go test ./ha/sim -run %s -ha.schedules=1 -ha.seed=%d", f.Err, t.Name(), f.Seed)
	}
	if count == 1 {
		replay(t, options(*seed))
	}
	if total.StoppedTakeOvers < 5 && count >= defaultSchedules/32 {
		t.Errorf("only %d takeovers of stopped guests: the schedules cover too little", total.StoppedTakeOvers)
	}
}
