package checkpoint

import (
	"slices"
	"time"
)

// Long pauses lengthen the checkpoint interval, to limit the fraction of time that a guest is
// paused. The limit is 1/20 normally, 1/4 during the few checkpoints of a live migration, and 1/3
// while output is buffered. A mostly idle guest loses little by being paused, so with buffered
// output it may be paused for up to maxIdlePauseFraction of the time.
const (
	pauseShare = 20
	hasteShare = 4
	heldShare  = 3
	idleShare  = 0.6
)

// idleOutputInterval is the checkpoint interval while output buffering is on but no output is
// waiting.
const longestInterval = 200 * time.Millisecond

// maxYieldDelay is the longest that a guest's output waits so that other guests can meet their
// latency targets. It is exceeded if the guest's own checkpoints are slow.
const longestYield = time.Second

// OutputBudget limits the cost of output buffering.
type Budget struct {
	Latency  time.Duration // target for the median output delay; 0 if output is not buffered
	Slowdown float64       // fraction of time that the guest may be paused; 0 for the default
}

// medianWindow holds the most recent durations. A single sample says more about other load on the
// host than about the guest.
type recent struct {
	pauses [5]time.Duration
	n      int
}

// add records a sample, unless it is zero, and returns the median.
func (r *recent) add(pause time.Duration) time.Duration {
	if pause > 0 {
		r.pauses[r.n%len(r.pauses)] = pause
		r.n++
	}
	known := slices.Clone(r.pauses[:min(r.n, len(r.pauses))])
	if len(known) == 0 {
		return 0
	}
	slices.Sort(known)
	return known[(len(known)-1)/2]
}

// checkpointTiming computes when checkpoints are due from the cost of recent checkpoints.
type rhythm struct {
	pauses, costs recent
	pause, cost   time.Duration // medians of pauses and costs
	busy          float64       // fraction of time that the guest uses the CPU
	bytes         float64       // moving average of memory bytes per checkpoint
	yields        bool          // the guest yields to guests with cheaper checkpoints
}

// heavyBytes is the checkpoint size above which a guest counts as heavy. It is more than a guest
// dirties to answer a client.
const heavyBytes = 3 << 20

func (r *rhythm) heavy() bool { return r.bytes > heavyBytes }

func (r *rhythm) add(report Report) {
	pause := report.Pause - report.Held
	r.pause, r.cost = r.pauses.add(pause), r.costs.add(report.Before+pause+report.Sent)
	if !report.Full {
		r.bytes += (float64(report.Memory) - r.bytes) / 4
	}
}

// addUtilization adds a sample of the guest's CPU utilization to the moving average.
func (r *rhythm) work(part float64) { r.busy = (r.busy + min(part, 1)) / 2 }

// minInterval returns the shortest checkpoint interval that keeps the guest's pause time within
// budget.
func (r *rhythm) least(budget Budget) time.Duration {
	share := budget.Slowdown
	if share == 0 {
		share = max(1.0/heldShare, min(1/(heldShare*max(r.busy, 0.01)), idleShare))
	}
	least := time.Duration(float64(r.pause) / share)
	if r.yields {
		return max(least, longestInterval, r.cost*hasteShare, min(r.cost*pauseShare, longestYield))
	}
	return least
}

// baseInterval returns the checkpoint interval while no output is waiting. The result is at least
// interval, unless migrationInterval is set and shorter. With output buffering, the result is short
// enough to keep the next checkpoint quick.
func (r *rhythm) apart(interval, soon time.Duration, budget Budget) time.Duration {
	switch {
	case budget.Latency > 0:
		quick := longestInterval
		if r.cost > budget.Latency {
			quick = max(time.Duration(float64(quick)*float64(budget.Latency)/float64(r.cost)), longestInterval/4)
		}
		return max(quick, r.least(budget))
	case soon > 0:
		return max(min(interval, soon), r.pause*hasteShare)
	}
	return max(interval, r.pause*pauseShare)
}

// next returns when the next checkpoint is due, given the start of the previous checkpoint. If
// output has been waiting since waitingSince, the checkpoint is due at the latest time at which the
// peer can still acknowledge it within the latency budget.
func (r *rhythm) next(begun, since time.Time, interval, soon time.Duration, budget Budget) time.Time {
	calm := begun.Add(r.apart(interval, soon, budget))
	if budget.Latency == 0 || since.IsZero() {
		return calm
	}
	// Allow a quarter more than the measured cost, because timers fire late and a guest is slow
	// after a pause.
	at := since.Add(max(budget.Latency-r.cost-r.cost/4, 0))
	if least := begun.Add(r.least(budget)); at.Before(least) {
		at = least
	}
	if at.After(calm) {
		return calm
	}
	return at
}

func (p *Protector) budget() Budget {
	if p.config.Budget == nil {
		return Budget{}
	}
	return p.config.Budget()
}
