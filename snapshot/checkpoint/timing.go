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
	pauseDivisor          = 20
	migrationPauseDivisor = 4
	bufferedPauseDivisor  = 3
	maxIdlePauseFraction  = 0.6
)

// idleOutputInterval is the checkpoint interval while output buffering is on but no output is
// waiting.
const idleOutputInterval = 200 * time.Millisecond

// maxYieldDelay limits how long a guest with large checkpoints postpones them, and thus its
// buffered output, in favour of other guests' latency. A guest whose own checkpoints are slow may
// wait longer.
const maxYieldDelay = time.Second

// OutputBufferingBudget limits the cost of output buffering.
type OutputBufferingBudget struct {
	Latency  time.Duration // target for the median output delay; 0 if output is not buffered
	Slowdown float64       // fraction of time that the guest may be paused; 0 for the default
}

// medianWindow computes the median of the last five durations. A single duration would reflect
// other load on the host more than the guest's behaviour.
type medianWindow struct {
	samples [5]time.Duration
	n       int
}

// add records a sample, unless it is zero, and returns the median.
func (r *medianWindow) add(sample time.Duration) time.Duration {
	if sample > 0 {
		r.samples[r.n%len(r.samples)] = sample
		r.n++
	}
	sorted := slices.Clone(r.samples[:min(r.n, len(r.samples))])
	if len(sorted) == 0 {
		return 0
	}
	slices.Sort(sorted)
	return sorted[(len(sorted)-1)/2]
}

// checkpointTiming computes when checkpoints are due from the cost of recent checkpoints.
type checkpointTiming struct {
	pauses, costs medianWindow
	pause, cost   time.Duration // median pause, and median time from the start of a checkpoint to its acknowledgement
	busy          float64       // fraction of time that the guest uses the CPU
	bytes         float64       // moving average of memory bytes per checkpoint
	yields        bool          // the guest postpones its checkpoints in favour of guests with smaller ones
}

// heavyBytes is the average checkpoint size above which a guest postpones its checkpoints in favour
// of guests with smaller ones. It is more than a guest dirties to answer a client.
const heavyBytes = 3 << 20

func (r *checkpointTiming) isHeavy() bool { return r.bytes > heavyBytes }

func (r *checkpointTiming) add(report Stats) {
	pause := report.Pause - report.SlowdownTime
	r.pause, r.cost = r.pauses.add(pause), r.costs.add(report.PrepareTime+pause+report.SendTime)
	if !report.Full {
		r.bytes += (float64(report.PageBytes) - r.bytes) / 4
	}
}

// addUtilization adds a sample of the guest's CPU utilization to the moving average.
func (r *checkpointTiming) addUtilization(utilization float64) {
	r.busy = (r.busy + min(utilization, 1)) / 2
}

// minInterval returns the shortest checkpoint interval that keeps the guest's pause time within
// budget.
func (r *checkpointTiming) minInterval(budget OutputBufferingBudget) time.Duration {
	fraction := budget.Slowdown
	if fraction == 0 {
		fraction = max(1.0/bufferedPauseDivisor, min(1/(bufferedPauseDivisor*max(r.busy, 0.01)), maxIdlePauseFraction))
	}
	shortest := time.Duration(float64(r.pause) / fraction)
	if r.yields {
		return max(shortest, idleOutputInterval, r.cost*migrationPauseDivisor, min(r.cost*pauseDivisor, maxYieldDelay))
	}
	return shortest
}

// baseInterval returns the checkpoint interval while no network output is waiting. Normally that is
// interval, or a shorter migrationInterval, lengthened if the pauses are long. With output
// buffering the interval is much shorter, so that a reply never waits for a large checkpoint.
func (r *checkpointTiming) baseInterval(interval, migrationInterval time.Duration, budget OutputBufferingBudget) time.Duration {
	switch {
	case budget.Latency > 0:
		quick := idleOutputInterval
		if r.cost > budget.Latency {
			quick = max(time.Duration(float64(quick)*float64(budget.Latency)/float64(r.cost)), idleOutputInterval/4)
		}
		return max(quick, r.minInterval(budget))
	case migrationInterval > 0:
		return max(min(interval, migrationInterval), r.pause*migrationPauseDivisor)
	}
	return max(interval, r.pause*pauseDivisor)
}

// next returns when the next checkpoint is due, given the start of the previous checkpoint. If
// output has been waiting since waitingSince, the checkpoint is due at the latest time at which the
// peer can still acknowledge it within the latency budget.
func (r *checkpointTiming) next(previousStart, waitingSince time.Time, interval, migrationInterval time.Duration, budget OutputBufferingBudget) time.Time {
	latest := previousStart.Add(r.baseInterval(interval, migrationInterval, budget))
	if budget.Latency == 0 || waitingSince.IsZero() {
		return latest
	}
	// Allow a quarter more than the measured cost, because timers fire late and a guest is slow
	// after a pause.
	at := waitingSince.Add(max(budget.Latency-r.cost-r.cost/4, 0))
	if earliest := previousStart.Add(r.minInterval(budget)); at.Before(earliest) {
		at = earliest
	}
	if at.After(latest) {
		return latest
	}
	return at
}

func (p *Protector) budget() OutputBufferingBudget {
	if p.config.OutputBufferingBudget == nil {
		return OutputBufferingBudget{}
	}
	return p.config.OutputBufferingBudget()
}
