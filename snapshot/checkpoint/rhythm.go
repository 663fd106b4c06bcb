package checkpoint

import (
	"slices"
	"time"
)

// A pause lengthens the interval, so that a guest stands still for a twentieth of its time at
// most, for a quarter while it is about to be moved, which takes a few checkpoints, and for a
// third while others wait for what it sends. A guest that waits for most of its time loses little
// by standing still: it may do so for longer, if its output waits.
const (
	pauseShare = 20
	hasteShare = 4
	heldShare  = 3
	idleShare  = 0.6
)

// longestInterval is from one checkpoint to the next where output is held, and none waits.
const longestInterval = 200 * time.Millisecond

// longestYield is how long the output of a guest waits at most so that others keep their latency, unless
// its checkpoints take long by themselves.
const longestYield = time.Second

// Budget is what holding a guest's output may cost.
type Budget struct {
	Latency  time.Duration // how long it may wait, in the middle; 0: it is not held
	Slowdown float64       // the part of its time that the guest may stand still; 0: nobody has said
}

// recent holds the last pauses; one of them alone says more about the host's
// other work than about the guest.
type recent struct {
	pauses [5]time.Duration
	n      int
}

// add takes a pause in, none if it is zero, and gives the middle one.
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

// rhythm is when checkpoints are due, by what the last ones cost.
type rhythm struct {
	pauses, costs recent
	pause, cost   time.Duration // the middle ones
	busy          float64       // the part of its time that the guest works
	bytes         float64       // of memory in a checkpoint, lately
	yields        bool          // to guests whose checkpoints cost less
}

// heavyBytes is more than a guest changes to answer a client.
const heavyBytes = 3 << 20

func (r *rhythm) heavy() bool { return r.bytes > heavyBytes }

func (r *rhythm) add(report Report) {
	pause := report.Pause - report.Held
	r.pause, r.cost = r.pauses.add(pause), r.costs.add(report.Before+pause+report.Sent)
	if !report.Full {
		r.bytes += (float64(report.Memory) - r.bytes) / 4
	}
}

// work takes in which part of its time the guest has worked lately.
func (r *rhythm) work(part float64) { r.busy = (r.busy + min(part, 1)) / 2 }

// least is the time from one checkpoint to the next in which the guest stands still for no
// more than it may.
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

// apart is the time from one checkpoint to the next: interval at least, or soon if that is
// not 0. Where output is held, and none waits, it is as long as keeps the next one quick.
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

// next is when a checkpoint is due after one that was begun. Output that waits since then, if
// any does, has it come as late as leaves the peer the time to acknowledge it.
func (r *rhythm) next(begun, since time.Time, interval, soon time.Duration, budget Budget) time.Time {
	calm := begun.Add(r.apart(interval, soon, budget))
	if budget.Latency == 0 || since.IsZero() {
		return calm
	}
	// A quarter more than it takes: timers are late, and a guest is slow after a pause.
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
