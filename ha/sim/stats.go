package sim

import (
	"fmt"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

// Stats counts what happened during runs, to show that they exercised the protocol. Shots counts
// fence operations, Handovers switchovers, and Rebinds changes of mode.
type Stats struct {
	Runs, Steps, Faults, FewestFaults                                          int
	TakeOvers, Promotions, Handovers, Yields, Detached, Attached               int
	Claims, Refusals, PersistFailures, Starts, Freezes, Rebinds                int
	Checkpoints, Resumes, Restarts, GuardStops, AgentKills, Suspensions, Shots int
	Orphans                                                                    int // create requests that were never confirmed
	LongestOutage, LongestHealing                                              time.Duration
	Kinds                                                                      map[FaultKind]int // faults by kind

	DiskFailovers, UplinkMigrations int
	DiskFailoversBlocked            int // checks that found a failed disk but no eligible peer
	OutdatedByDisk, OutdatedByPath  int // replicas outdated by their own disk, or by the replication path
	Blocklistings, RefusedWrites    int
	OrphanedWrites                  int // writes that landed after their QEMU was killed
	Releases, StorageFences         int // how former owners were shut out of a shared directory

	StoppedTakeOvers int // takeovers of guests that were meant to stay stopped

	FastFailovers, GatesOpened int
	MuteCopies                 int // fast failovers at which the old copy still executed
}

// Add adds the counters of other to s.
func (s *Stats) Add(other Stats) {
	if s.Runs == 0 || other.FewestFaults < s.FewestFaults {
		s.FewestFaults = other.FewestFaults
	}
	for _, n := range []struct {
		sum *int
		add int
	}{
		{&s.Runs, other.Runs}, {&s.Steps, other.Steps}, {&s.Faults, other.Faults},
		{&s.TakeOvers, other.TakeOvers}, {&s.Promotions, other.Promotions}, {&s.Handovers, other.Handovers},
		{&s.Yields, other.Yields}, {&s.Detached, other.Detached}, {&s.Attached, other.Attached},
		{&s.Claims, other.Claims}, {&s.Refusals, other.Refusals}, {&s.PersistFailures, other.PersistFailures},
		{&s.Starts, other.Starts}, {&s.Freezes, other.Freezes}, {&s.Rebinds, other.Rebinds},
		{&s.Checkpoints, other.Checkpoints}, {&s.Resumes, other.Resumes}, {&s.Restarts, other.Restarts},
		{&s.GuardStops, other.GuardStops}, {&s.AgentKills, other.AgentKills}, {&s.Suspensions, other.Suspensions}, {&s.Shots, other.Shots},
		{&s.Orphans, other.Orphans}, {&s.StoppedTakeOvers, other.StoppedTakeOvers},
		{&s.DiskFailovers, other.DiskFailovers}, {&s.DiskFailoversBlocked, other.DiskFailoversBlocked},
		{&s.UplinkMigrations, other.UplinkMigrations}, {&s.OutdatedByDisk, other.OutdatedByDisk},
		{&s.OutdatedByPath, other.OutdatedByPath}, {&s.Blocklistings, other.Blocklistings},
		{&s.RefusedWrites, other.RefusedWrites}, {&s.OrphanedWrites, other.OrphanedWrites},
		{&s.Releases, other.Releases}, {&s.StorageFences, other.StorageFences},
		{&s.FastFailovers, other.FastFailovers}, {&s.GatesOpened, other.GatesOpened}, {&s.MuteCopies, other.MuteCopies},
	} {
		*n.sum += n.add
	}
	s.LongestOutage = max(s.LongestOutage, other.LongestOutage)
	s.LongestHealing = max(s.LongestHealing, other.LongestHealing)
	if s.Kinds == nil {
		s.Kinds = map[FaultKind]int{}
	}
	for k, n := range other.Kinds {
		s.Kinds[k] += n
	}
}

// Summary formats the counters and the given number of invariant violations as a few lines of text.
func (s Stats) Summary(violations int) string {
	text := fmt.Sprintf("%d schedules, %d faults (at least %d each), %d state machine steps, %d violations\n",
		s.Runs, s.Faults, s.FewestFaults, s.Steps, violations)
	text += fmt.Sprintf("  %d failovers (%d resumed, %d restarted), %d switchovers, %d promotions, %d yields, %d claims, %d refused, %d fence operations\n",
		s.TakeOvers, s.Resumes, s.Restarts, s.Handovers, s.Promotions, s.Yields, s.Claims, s.Refusals, s.Shots)
	text += fmt.Sprintf("  %d replicas outdated, %d resynced, %d checkpoints, %d boots, %d thaws, "+
		"%d mode changes, %d store failures, %d unconfirmed creations\n",
		s.Detached, s.Attached, s.Checkpoints, s.Starts, s.Freezes, s.Rebinds, s.PersistFailures, s.Orphans)
	text += fmt.Sprintf("  %d guards stopped, %d guests killed by the agent as a result; recovery took at most %v after the last fault\n",
		s.GuardStops, s.AgentKills, s.LongestHealing)
	if s.DiskFailovers+s.DiskFailoversBlocked+s.UplinkMigrations > 0 {
		text += fmt.Sprintf("  %d disk failovers, %d attempts blocked, %d uplink migrations, %d replicas outdated by their disk and %d by the path\n",
			s.DiskFailovers, s.DiskFailoversBlocked, s.UplinkMigrations, s.OutdatedByDisk, s.OutdatedByPath)
	}
	if s.Blocklistings+s.Releases+s.StorageFences > 0 {
		text += fmt.Sprintf("  shared storage: %d clients blocklisted, %d writes refused, %d writes outlived QEMU, %d releases, %d power-offs\n",
			s.Blocklistings, s.RefusedWrites, s.OrphanedWrites, s.Releases, s.StorageFences)
	}
	if s.FastFailovers+s.GatesOpened > 0 {
		text += fmt.Sprintf("  %d fast failovers, %d of them beside a mute copy, %d gates opened on request\n", s.FastFailovers, s.MuteCopies, s.GatesOpened)
	}
	kinds := slices.Sorted(maps.Keys(s.Kinds))
	text += "  faults:"
	for _, k := range kinds {
		text += fmt.Sprintf(" %s %d", k, s.Kinds[k])
	}
	return text + "\n"
}

// FailedSeed is a schedule that violated an invariant.
type FailedSeed struct {
	Seed uint64
	Err  error
}

// maxFailures is the number of failed seeds after which SweepSeeds stops early.
const maxFailures = 5

// SweepSeeds runs one fault schedule for each of seedCount consecutive seeds, starting at
// firstSeed, on several workers. The totals do not depend on the order in which the runs finish.
func SweepSeeds(firstSeed, seedCount uint64, workers int, options func(seed uint64) Options) (Stats, []FailedSeed) {
	var (
		next     atomic.Uint64
		mu       sync.Mutex
		total    Stats
		failures []FailedSeed
		wait     sync.WaitGroup
	)
	for range workers {
		wait.Go(func() {
			for {
				n := next.Add(1) - 1
				if n >= seedCount {
					return
				}
				stats, err := Run(options(firstSeed + n))
				mu.Lock()
				total.Add(stats)
				if err != nil {
					failures = append(failures, FailedSeed{firstSeed + n, err})
				}
				stop := len(failures) >= maxFailures
				mu.Unlock()
				if stop {
					return
				}
			}
		})
	}
	wait.Wait()
	return total, failures
}
