package sim

import (
	"bytes"
	"cmp"
	"flag"
	"os"
	"runtime"
	"runtime/debug"
	"slices"
	"testing"
	"time"

	"vmctl/ha"
)

var (
	schedules = flag.Int("ha.schedules", 0, "number of fault schedules to run; 0 means 2000, or 10000 with the tag long, or 50 under the race detector")
	seed      = flag.Uint64("ha.seed", 1, "first seed; with -ha.schedules=1 that seed is replayed with its log")
)

// defaultSchedules is the number of random fault schedules to run. The build tag "long" raises it.
var defaultSchedules = 2000

// TestSchedules runs random fault schedules. A failing seed is replayed with its log.
func TestSchedules(t *testing.T) {
	count := *schedules
	if count == 0 {
		count = defaultSchedules
		if underRace {
			count = 50
		}
	}
	defer debug.SetGCPercent(debug.SetGCPercent(1600)) // each run allocates little and briefly, so collect garbage less often
	begin := time.Now()
	total, failures := SweepSeeds(*seed, uint64(count), runtime.GOMAXPROCS(0), OptionsForSeed)
	for _, f := range failures {
		t.Error(f.Err)
	}
	t.Logf("seeds %d..%d in %v: %s", *seed, *seed+uint64(total.Runs)-1, time.Since(begin).Round(time.Millisecond), total.Summary(len(failures)))
	if total.FewestFaults < minFaults && len(failures) == 0 {
		t.Errorf("a schedule had %d faults, want at least %d", total.FewestFaults, minFaults)
	}
	if count >= 2000 && len(failures) == 0 {
		checkCoverage(t, total)
	}
	if len(failures) > 0 {
		t.Logf("replay with: go test ./ha/sim -run TestSchedules -ha.schedules=1 -ha.seed=%d", failures[0].Seed)
		replay(t, OptionsForSeed(failures[0].Seed))
	} else if count == 1 {
		replay(t, OptionsForSeed(*seed))
	}
}

// TestSeedsThatFailedOnce replays the seeds with which `make soak` found bugs.
func TestSeedsThatFailedOnce(t *testing.T) {
	for _, s := range []uint64{
		116312, // a late heartbeat brought a removed guest back
		390457, // a promotion that failed to persist took effect after a restart, without warning
		775660, // a retried create request made the same guest ID on both nodes
	} {
		if _, err := Run(Options{Seed: s}); err != nil {
			t.Error(err)
		}
	}
}

// checkCoverage requires that the schedules exercised every critical part of the protocol.
func checkCoverage(t *testing.T, s Stats) {
	if n := s.Kinds[SetLease]; n < 10 {
		t.Errorf("the lease length changed only %d times", n)
	}
	for _, m := range faultWeights {
		isOptional := slices.Contains(slices.Concat(componentFaults, fastFailoverFaults, []FaultKind{LossyStore, ClockJump, Drill}), m.kind)
		if n := s.Kinds[m.kind]; n < 10 && !isOptional {
			t.Errorf("only %d faults of the kind %s", n, m.kind)
		}
	}
	for name, n := range map[string]int{
		"failovers": s.TakeOvers, "promotions": s.Promotions, "switchovers": s.Handovers, "yields": s.Yields,
		"outdated replicas": s.Detached, "resyncs": s.Attached, "claims": s.Claims, "refusals": s.Refusals,
		"store failures": s.PersistFailures, "thaws": s.Freezes, "mode changes": s.Rebinds,
		"resumes": s.Resumes, "restarts": s.Restarts, "checkpoints": s.Checkpoints, "boots": s.Starts,
		"kills for a stopped guard": s.AgentKills, "suspensions": s.Suspensions, "fence operations": s.Shots,
	} {
		if n < 10 {
			t.Errorf("only %d %s: the schedules cover too little", n, name)
		}
	}
}

// TestReplay checks that the same seed produces the same run, down to the last line of the log.
func TestReplay(t *testing.T) {
	var a, b bytes.Buffer
	for _, log := range []*bytes.Buffer{&a, &b} {
		if _, err := Run(Options{Seed: 42, Log: log}); err != nil {
			t.Fatal(err)
		}
	}
	if a.Len() == 0 || !bytes.Equal(a.Bytes(), b.Bytes()) {
		t.Errorf("two runs of one seed differ: %d and %d bytes of log", a.Len(), b.Len())
	}
}

// TestFailoverTime checks the time from a power cut to the TakeOver action, with production timing.
// A failover may take three seconds in all, which must leave time to resume the guest. `make sim`
// runs all seeds; under the race detector only some run.
func TestFailoverTime(t *testing.T) {
	const limit = 2750 * time.Millisecond
	seeds := uint64(200)
	if underRace {
		seeds = 20
	}
	for s := range seeds {
		stats, err := Run(Options{
			Seed: s, Guests: 1, Mode: ha.ModeWitness, Length: 12 * time.Second, NoBackgroundPacketLoss: true,
			Script: []Fault{
				{At: 5 * time.Second, Kind: PowerOff, Where: 0, For: 6 * time.Second},
			},
		})
		if err != nil {
			t.Fatal(err)
		}
		if stats.LongestOutage > limit {
			t.Errorf("seed %d: the guest was down for %v, want at most %v", s, stats.LongestOutage, limit)
		}
	}
}

func replay(t *testing.T, opt Options) {
	var log bytes.Buffer
	opt.Log = &log
	_, err := Run(opt)
	file, ferr := os.CreateTemp("", "ha-sim-*.log")
	if ferr != nil {
		t.Fatal(ferr)
	}
	defer file.Close()
	if _, werr := file.Write(log.Bytes()); werr != nil {
		t.Fatal(werr)
	}
	t.Logf("seed %d: %v; log of %d bytes in %s", opt.Seed, err, log.Len(), file.Name())
}

func TestDrillsAmongOtherFaults(t *testing.T) {
	if alone, err := Run(Options{Seed: 1, Mode: ha.ModeWitness, Script: []Fault{
		{At: 5 * time.Second, Kind: Drill, For: 5 * time.Second}, {At: 15 * time.Second, Kind: Drill, Where: 1, For: 5 * time.Second},
	}}); err != nil || alone.TakeOvers == 0 {
		t.Errorf("drills alone cause %d failovers: %v", alone.TakeOvers, err)
	}
	total, failures := SweepSeeds(*seed, uint64(cmp.Or(*schedules, defaultSchedules/20)), runtime.GOMAXPROCS(0), func(seed uint64) Options {
		return Options{Seed: seed, FastFailover: seed%8 == 0, FaultKinds: []FaultKind{
			Drill, CutLink, CutOneWay, CrashAgent, PowerOff, PauseAgent, LaggyLink, NoisyLink, DuplicateLink, FailStore, ClockRate, StopGuard, Switchover,
		}}
	})
	t.Log(total.Summary(len(failures)))
	for _, f := range failures {
		t.Error(f.Err)
	}
}
