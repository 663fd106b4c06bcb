package checkpoint

import (
	"context"
	"errors"
	"fmt"
	"math"
	"runtime"
	"time"

	"vmctl/snapshot/memory"
	"vmctl/snapshot/replica"
)

// Pre-copy reads the dirty pages of the running guest so that few remain for the pause. The pages
// collect in a bounded buffer, which is flushed to the peer whenever it fills up.

var (
	// errTooBusy means that pre-copy does not converge, so a short pause is impossible.
	errTooBusy = errors.New("the guest dirties its memory faster than the link carries it")
	// errOverflow means that a pause was abandoned because its dirty pages did not fit in the
	// buffer.
	errOverflow = errors.New("the guest had more dirty pages in the pause than the buffer holds")
	// errNoMemory closes the link to an older peer that does not accept pre-copy data. Checkpoints
	// are retried later.
	errNoRoom = errors.New("too little memory for checkpoints")
)

const (
	// convergedPages is the number of pages that a pause copies in about half a millisecond.
	fewPages = 512
	// streamBatch is the number of bytes sent at a time when the dirty pages exceed the buffer.
	streamBatch = 4 << 20
	// throttleStep and defaultMaxThrottle are fractions of the guest's time.
	throttleStep = 0.25
	mostThrottle = 0.5
	// unknownPages is the dirty-page estimate before the first measurement.
	unknownPages = math.MaxUint64
)

// bufferSize returns the buffer size that is always allowed for a guest with the given RAM size.
func bufferSize(ram int64) int64 { return min(max(ram/50, 32<<20), 256<<20) }

// burstSize returns the buffer size allowed for one checkpoint of a busy guest, if the host can
// spare the memory.
func burstSize(ram int64) int64 { return max(ram/8, 64<<20) }

// Overhead returns the memory that the owner needs to checkpoint a guest with the given RAM size:
// the buffer, plus 0.2 % of RAM each for page hashes, the garbage they create, and QEMU's page
// tables.
func Overhead(ram int64) int64 { return min(bufferSize(ram), ram) + 3*ram/512 }

// precopyStep is the action that follows a pre-copy pass.
type step int

const (
	copyAgain step = iota
	pauseNow
	giveUp
)

// bufferLevel selects how large the buffer may grow, if the host can spare the memory.
type allowance int

const (
	usual allowance = iota // bufferSize
	burst                  // burstSize
	whole                  // all dirty pages
)

// convergence decides how pre-copy proceeds. Passes continue while they shrink. If the link is the
// bottleneck, convergence escalates: it enlarges the buffer, then throttles the guest, then lets
// the buffer take all dirty pages. If the host lacks the memory for that, the attempt is abandoned.
type convergence struct {
	buffer   allowance
	throttle float64 // fraction of time that the guest is paused
	most     float64 // upper limit of throttle

	best    uint64 // fewest dirty pages seen so far; 0 before the first pass
	stalls  int
	stalled time.Duration
}

// Pre-copy escalates after maxStalls passes, or maxStallTime, of waiting for the link without
// shrinking.
const (
	mostStalls  = 3
	mostStalled = 2 * time.Second
)

// next returns the next step. remaining is the number of dirty pages. sending is the duration of
// the last pass if that pass waited for the link, and 0 otherwise.
func (c *convergence) next(left uint64, sending time.Duration) step {
	switch {
	case left <= fewPages:
		return pauseNow
	case c.best == 0 || left < c.best-c.best/4:
		c.best, c.stalls, c.stalled = left, 0, 0
		return copyAgain
	case sending == 0: // the guest rewrites buffered pages, which the pause copies as fast as a pass
		return pauseNow
	case c.buffer == usual:
		c.buffer = burst
		return copyAgain
	}
	if c.stalls, c.stalled = c.stalls+1, c.stalled+sending; c.stalls < mostStalls && c.stalled < mostStalled {
		return copyAgain
	}
	switch {
	case c.throttle < c.most:
		c.throttle = min(c.throttle+throttleStep, c.most)
	case c.buffer == burst:
		c.buffer = whole
	default:
		return giveUp
	}
	c.best, c.stalls, c.stalled = left, 0, 0
	return copyAgain
}

// precopyHistory summarizes the previous pre-copy and pause. The checkpoint loop owns it.
type precopied struct {
	buffer  allowance
	quiet   bool   // the previous round read few pages
	changed uint64 // changed pages in that round; the estimate for a guest without a tracker
}

// rates holds the dirty rate and the link rate, in bytes per second, of a pass that waited for the
// link.
type rates struct{ dirty, link float64 }

func (r rates) String() string {
	return fmt.Sprintf("it dirties %.0f MB/s and the link carries %.0f MB/s", r.dirty/1e6, r.link/1e6)
}

// bufferLimit returns the current maximum size of the buffer.
func (p *Protector) bufferLimit(allowed allowance) int64 {
	ram := p.config.RAMSize
	least, most := bufferSize(ram), burstSize(ram)
	switch {
	case !p.sender.CanFlush():
		most = 2 * ram
	case allowed == usual:
		return least
	case allowed == whole, p.pace().Interval > 0: // a live migration controls convergence itself
		most = 2 * ram
	}
	if p.config.Room != nil {
		most = min(most, p.copy.Buffer().Held()+p.config.Room())
	}
	return max(least, most)
}

// remainingPages refreshes the dirty pages and returns their number. For a guest without a tracker
// it returns the estimate changed.
func (p *Protector) left(changed uint64) uint64 {
	if pending := p.copy.Refresh(); p.copy.Tracked() {
		return pending
	}
	return changed
}

// precopy copies dirty pages until a pause would be short, or cannot be made shorter.
func (p *Protector) precopy(ctx context.Context, taken *instant) error {
	if p.skipsPrecopy() {
		return nil
	}
	p.writeBehind(ctx)
	c := convergence{buffer: p.precopied.buffer, most: p.mostThrottle()}
	var throttle throttle
	defer throttle.stop()
	left, sending, started := p.left(p.precopied.changed), time.Duration(0), time.Now()
	for pass := 0; ; pass++ {
		switch next := c.next(left, sending); {
		case next == pauseNow:
			return nil
		case next == giveUp, sending > 0 && p.holdsOutput && starved(p, started):
			return fmt.Errorf("%w: throttled by %.0f %%, %v", errTooBusy, 100*c.throttle, taken.rates)
		}
		taken.throttled, taken.buffer = c.throttle, c.buffer
		throttle.set(ctx, p, c.throttle)
		began := time.Now()
		stats, flushed, err := p.pass(ctx, c.buffer, taken.Outdated)
		if err != nil {
			return err
		}
		took := time.Since(began).Seconds()
		if pass == 0 {
			taken.precopy = stats
		}
		if took > longPass.Seconds() {
			p.writeBehind(ctx)
		}
		if left, sending = p.left(stats.Pages), 0; !flushed {
			continue
		}
		sending, taken.rates = time.Since(began), rates{float64(left*memory.PageSize) / took, float64(stats.Pages*memory.PageSize) / took}
		if time.Since(started) > mostStalled && left > stats.Pages/2 { // the next report may be minutes away
			p.setStrain(delayedBy(c.throttle, taken.rates))
		}
	}
}

// skipsPrecopy reports whether pre-copy is skipped because output is buffered and the guest is
// nearly idle. The dirty pages are then collected after the checkpoint, when no output is waiting.
func (p *Protector) skipsPrecopy() bool {
	return p.precopied.quiet && p.budget().Latency > 0 && p.copy.Pending() <= 2*fewPages
}

func (p *Protector) mostThrottle() float64 {
	if pace := p.pace(); pace.Interval > 0 {
		return pace.MaxSlowdown
	}
	if most := p.budget().Slowdown; most > 0 {
		return most
	}
	return mostThrottle
}

// pass reads all pending pages. It uses one thread so as not to take CPUs from the guest, and
// leaves a quarter of the buffer free for the pause.
func (p *Protector) pass(ctx context.Context, allowed allowance, outdated bool) (sum memory.Stats, flushed bool, err error) {
	for {
		if err := p.sender.Reserve(ctx, outdated); err != nil {
			return sum, flushed, err
		}
		limit := p.bufferLimit(allowed) / 4 * 3
		if allowed == usual && (flushed || p.sender.Full()) && p.sender.CanFlush() {
			limit = streamBatch
		}
		stats, err := p.copy.Fill(ctx, limit, 1)
		if sum = sum.Plus(stats); err != nil || p.copy.Pending() == 0 {
			return sum, flushed, err
		}
		if !p.sender.CanFlush() {
			if p.copy.Buffer().Used() < p.bufferLimit(allowed)/4*3 {
				continue // pre-copy has reached the limit that a peer on release 74ae0454 accepts
			}
			if p.sender.PreferFull() {
				continue
			}
			return sum, flushed, fmt.Errorf("%w: the peer runs an older vmctl, for which this host must buffer all dirty pages, and %d MiB are not enough", errNoRoom, limit>>20)
		}
		if err := p.sender.Flush(ctx, replica.Outgoing{Outdated: outdated}); err != nil {
			return sum, flushed, err
		}
		flushed = true
	}
}

// precopyForSwitchover shortens the downtime of a live migration. As long as the passes shrink, it
// sends their pages before the guest is paused.
func (p *Protector) precopyLast(ctx context.Context) error {
	p.writeBehind(ctx)
	before, changed := uint64(p.Last().Memory/memory.PageSize), p.precopied.changed
	for range 4 {
		left := p.left(changed)
		if left <= fewPages/4 {
			return nil
		}
		stats, _, err := p.pass(ctx, burst, false)
		if err != nil || left >= before-before/4 || p.pace().Rate > 0 || !p.sender.CanFlush() {
			return err
		}
		if err := p.sender.Flush(ctx, replica.Outgoing{}); err != nil {
			return err
		}
		before, changed = left, stats.Pages
	}
	return nil
}

// copyPaused reads as many dirty pages of the paused guest as fit in the buffer, using all CPUs.
func (p *Protector) copyStopped(ctx context.Context, allowed allowance) (memory.Stats, error) {
	p.copy.RefreshStopped()
	return p.copy.Fill(ctx, p.bufferLimit(max(allowed, burst)), runtime.NumCPU())
}

// sendOverflow sends the pages of a paused guest that did not fit in the buffer.
func (p *Protector) sendRest(ctx context.Context, out replica.Outgoing) error {
	for p.copy.Pending() > 0 {
		if !p.sender.CanFlush() {
			return errOverflow
		}
		if err := p.sender.Flush(ctx, out); err != nil {
			return err
		}
		if _, err := p.copy.Fill(ctx, streamBatch, 1); err != nil {
			return err
		}
	}
	return nil
}

// updatePrecopyHistory records a pause that copied all dirty pages.
func (p *Protector) copied(taken *instant) {
	p.precopied = precopied{
		quiet:   taken.precopy.Read+taken.memory.Read <= 2*fewPages,
		changed: max(taken.precopy.Pages, taken.memory.Pages),
	}
	// The next round starts at the buffer level that this round needed, so throttling that did not
	// help is not tried again.
	switch used := p.copy.Buffer().Used(); {
	case taken.buffer == whole && used > burstSize(p.config.RAMSize)/4*3:
		p.precopied.buffer = whole
	case used > bufferSize(p.config.RAMSize)/4*3:
		p.precopied.buffer = burst
	}
}

// throttle slows a running guest down by pausing it at short intervals.
type throttle struct {
	part   float64
	cancel context.CancelFunc
	done   chan struct{}
}

// throttleRunTime is how long a throttled guest runs between two pauses.
const throttleRun = 100 * time.Millisecond

func (t *throttle) set(ctx context.Context, p *Protector, part float64) {
	if part == t.part {
		return
	}
	t.stop()
	ctx, cancel := context.WithCancel(ctx)
	done := make(chan struct{})
	t.part, t.cancel, t.done = part, cancel, done
	stopped := min(time.Duration(float64(throttleRun)*part/(1-part)), longestHold)
	running := time.Duration(float64(stopped) * (1 - part) / part)
	go func() {
		defer close(done)
		for sleep(ctx, running) {
			// Cancelling a command midway would leave the run state unknown.
			commands, cancel := context.WithTimeout(context.WithoutCancel(ctx), commandBound)
			began := time.Now()
			err := p.withoutWrites(commands, func(context.Context) error { sleep(ctx, stopped-time.Since(began)); return nil })
			cancel()
			if err != nil {
				p.log.Info("cannot throttle the guest", "error", err)
				return
			}
		}
	}()
}

func (t *throttle) stop() {
	if t.cancel != nil {
		t.cancel()
		<-t.done
	}
}

// sleep waits for d and reports whether it did so before ctx ended.
func sleep(ctx context.Context, d time.Duration) bool {
	timer := time.NewTimer(d)
	defer timer.Stop()
	select {
	case <-timer.C:
		return true
	case <-ctx.Done():
		return false
	}
}
