package checkpoint

import (
	"slices"
	"time"
)

// Long pauses lengthen the checkpoint interval, to limit the fraction of time that a guest is
// paused. The limit is 1/20 normally, 1/4 during the few checkpoints of a live migration, and 1/3
// while output is buffered. A guest that has nothing to do loses nothing by a pause if all its output waits anyway,
// so no limit applies to it. If only the output after a flush waits, a pause delays its other replies, and the limit is 1/2.
const (
	pauseDivisor          = 20
	migrationPauseDivisor = 4
	bufferedPauseDivisor  = 3
)

// durablePauseShare is the part of its time for which a durable guest that looks idle may be paused. A lower one slows a lone client,
// whose next commit and its checkpoint's transfer take about half as long as a pause.
const durablePauseShare = 2.0 / 3

// idleOutputInterval is the checkpoint interval while output buffering is on but no output is
// waiting.
const idleOutputInterval = 200 * time.Millisecond

// maxYieldDelay limits how long a guest with large checkpoints postpones them, and thus its
// buffered output, in favour of other guests' latency. A guest whose own checkpoints are slow may
// wait longer.
const maxYieldDelay = time.Second

// OutputBufferingBudget limits the cost of output buffering.
type OutputBufferingBudget struct {
	Latency  time.Duration // the longest that output waits for its checkpoint to begin; 0 if output is not buffered
	Slowdown float64       // fraction of time that the guest may be paused; 0 for the default
	// OnlyAfterFlush means that most output leaves at once, so checkpoints keep their interval while none waits.
	OnlyAfterFlush bool
}

func (b OutputBufferingBudget) holdsAll() bool { return b.Latency > 0 && !b.OnlyAfterFlush }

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
	bytes         float64       // moving average of memory bytes per checkpoint
	previous      time.Time     // when the last checkpoint was taken
	yields        bool          // the guest postpones its checkpoints in favour of guests with smaller ones
}

// heavyBytes is the average checkpoint size above which a guest postpones its checkpoints in favour
// of guests with smaller ones. It is more than a guest dirties to answer a client.
const heavyBytes = 3 << 20

// heavyInterval is the time in which a guest that postpones its checkpoints must dirty heavyBytes to remain heavy.
const heavyInterval = 100 * time.Millisecond

func (r *checkpointTiming) isHeavy() bool { return r.bytes > heavyBytes }

func (r *checkpointTiming) add(report Stats) {
	pause := report.Pause - report.SlowdownTime
	r.pause, r.cost = r.pauses.add(pause), r.costs.add(report.PrepareTime+pause+report.SendTime)
	// Neither a past burst nor the postponement itself may keep a guest heavy.
	bytes := float64(report.PageBytes)
	if since := report.Time.Sub(r.previous); r.yields && since > heavyInterval {
		bytes *= float64(heavyInterval) / float64(since)
	}
	if !report.Full {
		r.bytes += (min(bytes, 2*heavyBytes) - r.bytes) / 4
	}
	if !report.Time.IsZero() {
		r.previous = report.Time
	}
}

// minInterval returns the shortest checkpoint interval that keeps the guest's pause time within
// budget.
func (r *checkpointTiming) minInterval(budget OutputBufferingBudget, guestIsIdle bool) (shortest time.Duration) {
	switch {
	case budget.Slowdown > 0:
		shortest = time.Duration(float64(r.pause) / budget.Slowdown)
	case !guestIsIdle:
		shortest = r.pause * bufferedPauseDivisor
	case budget.OnlyAfterFlush:
		shortest = time.Duration(float64(r.pause) / durablePauseShare)
	}
	// Reads make checkpoints large. A guest that seldom flushes must not wait for that because another one commits.
	if r.yields && !budget.OnlyAfterFlush {
		return max(shortest, idleOutputInterval, r.cost*migrationPauseDivisor, min(r.cost*pauseDivisor, maxYieldDelay))
	}
	return shortest
}

// baseInterval returns the checkpoint interval while no network output is waiting. Normally that is
// interval, or a shorter migrationInterval, lengthened if the pauses are long. With output
// buffering the interval is much shorter, so that a reply never waits for a large checkpoint.
func (r *checkpointTiming) baseInterval(interval, migrationInterval time.Duration, budget OutputBufferingBudget) time.Duration {
	switch {
	case budget.holdsAll():
		quick := idleOutputInterval
		if r.cost > budget.Latency {
			quick = max(time.Duration(float64(quick)*float64(budget.Latency)/float64(r.cost)), idleOutputInterval/4)
		}
		return max(quick, r.minInterval(budget, false))
	case migrationInterval > 0:
		return max(min(interval, migrationInterval), r.pause*migrationPauseDivisor)
	case budget.OnlyAfterFlush:
		return max(interval, r.pause*pauseDivisor, r.minInterval(budget, true))
	}
	return max(interval, r.pause*pauseDivisor)
}

// waitingOutput describes the output that waits for the next checkpoint, and the guest that sent it.
type waitingOutput struct {
	since, last time.Time // of the first and the latest frame; zero if nothing waits
	asleepSince time.Time // every sample from this one on has found the vCPUs asleep; zero if the last did not
	guestIsIdle bool
}

// minSampleInterval is the shortest time between two samples of the vCPUs. One sample of a sleeping vCPU
// proves little, because it may only be waiting for QEMU's global lock.
const minSampleInterval = 100 * time.Microsecond

func (w *waitingOutput) isWaiting() bool { return !w.since.IsZero() }

func (w *waitingOutput) add(frame time.Time) {
	if w.last = frame; w.since.IsZero() {
		w.since = frame
	}
}

func (w *waitingOutput) addSample(asleep bool, now time.Time) {
	if !asleep {
		w.asleepSince = time.Time{}
	} else if w.asleepSince.IsZero() {
		w.asleepSince = now
	}
	w.guestIsIdle = asleep && now.Sub(w.asleepSince) >= minSampleInterval
}

// sampleInterval returns when to look at the vCPUs again. The longer output has waited, the less precision matters.
func (w *waitingOutput) sampleInterval(now time.Time) time.Duration {
	if !w.asleepSince.IsZero() && !w.guestIsIdle {
		return minSampleInterval
	}
	return min(max(now.Sub(w.since)/8, minSampleInterval), connectionsInterval)
}

// lullFactor says when a busy guest has stopped sending: after this many times the cost of a checkpoint.
const lullFactor = 2

// next returns when the next checkpoint is due, given the start of the previous checkpoint. Waiting output is
// due once the guest has nothing more to add to it, and at the latest after the latency budget. One client thus
// gets its reply at once, and many clients share a checkpoint. Output that follows a flush is due at once, because the
// same checkpoint releases what the guest sends after it.
func (r *checkpointTiming) next(
	previousStart time.Time, output waitingOutput, interval, migrationInterval time.Duration, budget OutputBufferingBudget,
) time.Time {
	latest := previousStart.Add(r.baseInterval(interval, migrationInterval, budget))
	if budget.Latency == 0 || !output.isWaiting() {
		return latest
	}
	at := output.since
	if !output.guestIsIdle && !budget.OnlyAfterFlush {
		at = at.Add(min(budget.Latency, output.last.Sub(output.since)+lullFactor*r.cost))
	}
	if earliest := previousStart.Add(r.minInterval(budget, output.guestIsIdle)); at.Before(earliest) {
		at = earliest
	}
	if at.After(latest) {
		return latest
	}
	return at
}

func (p *Protector) budget() OutputBufferingBudget {
	if p.config.CheckpointPolicy == nil {
		return OutputBufferingBudget{}
	}
	return p.config.CheckpointPolicy.OutputBufferingBudget()
}
