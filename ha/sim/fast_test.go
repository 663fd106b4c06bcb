package sim

import (
	"cmp"
	"runtime"
	"runtime/debug"
	"testing"
	"time"

	"vmctl/ha"
)

// TestFastFailoverSchedules runs random schedules with gated guests and a prober that may lie.
func TestFastFailoverSchedules(t *testing.T) {
	count := defaultSchedules / 16
	if underRace {
		count = 5
	}
	count = cmp.Or(*schedules, count)
	defer debug.SetGCPercent(debug.SetGCPercent(1600))
	total, failures := SweepSeeds(*seed, uint64(count), runtime.GOMAXPROCS(0), FastOptionsForSeed)
	t.Log(total.Summary(len(failures)))
	for _, f := range failures {
		t.Errorf("%v\nreplay with: go test ./ha/sim -run %s -ha.schedules=1 -ha.seed=%d", f.Err, t.Name(), f.Seed)
	}
	if count == 1 {
		replay(t, FastOptionsForSeed(*seed))
	}
	for name, n := range map[string]int{
		"fast failovers": total.FastFailovers, "mute copies": total.MuteCopies, "opened gates": total.GatesOpened,
		"false silences": total.Kinds[FalseSilence], "refusals": total.Refusals,
	} {
		if n < 5 && count >= defaultSchedules/16 && len(failures) == 0 {
			t.Errorf("only %d %s: the schedules cover too little", n, name)
		}
	}
}

// TestWhatTriggersAFastFailover injects one fault after the other into each voter of a calm cluster.
func TestWhatTriggersAFastFailover(t *testing.T) {
	for _, c := range []struct {
		kind            FaultKind
		lasts           time.Duration
		takeOvers, fast int
		longestOutage   time.Duration
	}{
		{PowerOff, 4 * time.Second, 1, 1, 200 * time.Millisecond},
		{Isolate, 4 * time.Second, 1, 1, 0},
		{CutLink, 4 * time.Second, 0, 0, 0},
		{FalseSilence, 4 * time.Second, 0, 0, 0},
		{CrashAgent, time.Second, 0, 0, 0},
		{PauseAgent, time.Second, 0, 0, 0},
		{CrashAgent, 4 * time.Second, 1, 0, time.Second},
		{PauseAgent, 4 * time.Second, 1, 0, time.Second},
	} {
		for seed := range uint64(4) {
			var total Stats
			for voter := range nodes + 1 { // the same seed picks the same owner, so the fault hits each role once
				stats, err := Run(Options{
					Seed: seed, Guests: 1, Mode: ha.ModeWitness, Length: 10 * time.Second, NoBackgroundPacketLoss: true, FastFailover: true,
					Script: []Fault{{At: 5 * time.Second, Kind: c.kind, Where: voter, Other: (voter + 1) % (nodes + 1), For: c.lasts}},
				})
				if err != nil {
					t.Errorf("%s of voter %d: %v", c.kind, voter, err)
				}
				total.Add(stats)
			}
			if total.TakeOvers != c.takeOvers || total.FastFailovers != c.fast || total.LongestOutage > c.longestOutage {
				t.Errorf("seed %d: %d failovers, %d of them fast, and an outage of %v; want %+v",
					seed, total.TakeOvers, total.FastFailovers, total.LongestOutage, c)
			}
		}
	}
}
