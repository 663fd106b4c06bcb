package sim

import (
	"sync"
	"sync/atomic"
)

// Failure is a schedule that violated an invariant.
type Failure struct {
	Seed uint64
	Err  error
}

// maxFailures is the number of failed seeds after which SweepSeeds stops, since five failures are
// as informative as a thousand.
const maxFailures = 5

// Sweep runs one fault schedule for each of seedCount consecutive seeds, starting at firstSeed, on
// several workers. The totals do not depend on the order in which the runs finish.
func Sweep(first, count uint64, workers int, options func(seed uint64) Options) (Stats, []Failure) {
	var (
		next     atomic.Uint64
		mu       sync.Mutex
		total    Stats
		failures []Failure
		wait     sync.WaitGroup
	)
	for range workers {
		wait.Go(func() {
			for {
				n := next.Add(1) - 1
				if n >= count {
					return
				}
				stats, err := Run(options(first + n))
				mu.Lock()
				total.Add(stats)
				if err != nil {
					failures = append(failures, Failure{first + n, err})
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
