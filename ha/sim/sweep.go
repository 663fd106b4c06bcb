package sim

import (
	"sync"
	"sync/atomic"
)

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
