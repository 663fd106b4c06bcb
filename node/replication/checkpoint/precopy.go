package checkpoint

import (
	"context"
	"errors"
	"fmt"
	"math"
	"runtime"
	"time"

	"vmctl/node/replication/replica"
	"vmctl/vm/memory"
	"vmctl/vm/wait"
)

// Pre-copy reads the dirty pages of the running guest so that few remain for the pause. The pages
// collect in a bounded buffer, which is flushed to the peer whenever it fills up.

var (
	// errTooBusy means that pre-copy does not converge, so a short pause is impossible.
	errTooBusy = errors.New("the guest dirties its memory faster than the link carries it")
	// errOverflow means that a pause was abandoned because its dirty pages did not fit in the
	// buffer.
	errOverflow = errors.New("the guest had more dirty pages in the pause than the buffer holds")
	// errNoMemory means that this host cannot buffer all dirty pages of a checkpoint, as it must
	// for an older peer that does not accept pre-copy data. The error closes the link, and
	// checkpoints are retried later.
	errNoMemory = errors.New("too little memory for checkpoints")
)

const (
	// convergedPages is the number of dirty pages at which pre-copy ends. A pause copies that many
	// in about half a millisecond.
	convergedPages = 512
	// quietPages is the most pages that a pause reads without pre-copy while output is buffered.
	quietPages = 4096
	// collectInterval is the number of such checkpoints after which cold pages are write-protected.
	collectInterval = 8
	// streamBatch is the number of bytes sent at a time when the dirty pages exceed the buffer.
	streamBatch = 4 << 20
	// throttleStep is the amount by which throttling increases, and defaultMaxThrottle is its
	// default limit. Both are fractions of time that the guest is paused.
	throttleStep       = 0.25
	defaultMaxThrottle = 0.5
	// unknownPages is the dirty-page estimate before the first measurement.
	unknownPages = math.MaxUint64
)

// bufferSize returns the size of the dirty page buffer that is always allowed for a guest with the
// given RAM size.
func bufferSize(ram int64) int64 { return min(max(ram/50, 32<<20), 256<<20) }

// burstSize returns the buffer size allowed for one checkpoint of a busy guest, if the host can
// spare the memory.
func burstSize(ram int64) int64 { return max(ram/8, 64<<20) }

// HostMemoryOverhead returns the memory that the owner needs to checkpoint a guest with the given
// RAM size: the dirty page buffer and the cache of sent pages, plus 0.2 % of RAM each for the page hashes, the Go garbage
// collector's headroom for those hashes, and QEMU's page tables.
func HostMemoryOverhead(guestRAM int64) (bytes int64) {
	return min(bufferSize(guestRAM), guestRAM) + memory.SentCacheSize(guestRAM) + 3*guestRAM/512
}

// precopyStep is the action that follows a pre-copy pass.
type precopyStep int

const (
	copyAgain precopyStep = iota
	pauseNow
	giveUp
)

// bufferLevel selects how large the buffer may grow, if the host can spare the memory.
type bufferLevel int

const (
	bufferNormal    bufferLevel = iota // up to bufferSize
	bufferBurst                        // up to burstSize
	bufferUnlimited                    // large enough for all dirty pages
)

// convergence decides how pre-copy proceeds. Passes continue while each leaves fewer dirty pages.
// If the link is the bottleneck, convergence escalates: it enlarges the buffer, then throttles the
// guest, then lets the buffer take all dirty pages. If the host lacks the memory for that, the
// attempt is abandoned.
type convergence struct {
	buffer      bufferLevel
	throttle    float64 // fraction of time that the guest is paused
	maxThrottle float64 // upper limit of throttle

	minRemaining uint64 // fewest dirty pages seen so far; 0 before the first pass
	stalls       int
	stallTime    time.Duration
}

// Pre-copy enlarges the buffer or throttles the guest further after maxStalls passes, or
// maxStallTime, in which it waited for the link and the number of dirty pages did not fall.
const (
	maxStalls    = 3
	maxStallTime = 2 * time.Second
)

// next returns the next step. remaining is the number of dirty pages. sending is the duration of
// the last pass if that pass waited for the link, and 0 otherwise.
func (c *convergence) next(remaining uint64, sending time.Duration) precopyStep {
	switch {
	case remaining <= convergedPages:
		return pauseNow
	case c.minRemaining == 0 || remaining < c.minRemaining-c.minRemaining/4:
		c.minRemaining, c.stalls, c.stallTime = remaining, 0, 0
		return copyAgain
	case sending == 0: // the link is not the bottleneck: the guest rewrites buffered pages, and another pass gains nothing
		return pauseNow
	case c.buffer == bufferNormal:
		c.buffer = bufferBurst
		return copyAgain
	}
	if c.stalls, c.stallTime = c.stalls+1, c.stallTime+sending; c.stalls < maxStalls && c.stallTime < maxStallTime {
		return copyAgain
	}
	switch {
	case c.throttle < c.maxThrottle:
		c.throttle = min(c.throttle+throttleStep, c.maxThrottle)
	case c.buffer == bufferBurst:
		c.buffer = bufferUnlimited
	default:
		return giveUp
	}
	c.minRemaining, c.stalls, c.stallTime = remaining, 0, 0
	return copyAgain
}

// precopyHistory summarizes the previous pre-copy and pause. The checkpoint loop owns it.
type precopyHistory struct {
	buffer  bufferLevel
	quiet   bool   // the previous checkpoint read few pages
	changed uint64 // pages that changed in the previous checkpoint; an estimate for the next if dirty pages are not tracked
}

// rates holds the dirty rate and the link rate, in bytes per second, of a pass that waited for the
// link.
type rates struct{ dirty, link float64 }

func (r rates) String() string {
	return fmt.Sprintf("it dirties %.0f MB/s and the link carries %.0f MB/s", r.dirty/1e6, r.link/1e6)
}

// bufferLimit returns the current maximum size of the buffer.
func (p *Protector) bufferLimit(level bufferLevel) int64 {
	ram := p.config.RAMSize
	guaranteed, limit := bufferSize(ram), burstSize(ram)
	switch {
	case !p.sender.CanSendPreCopy():
		limit = 2 * ram
	case level == bufferNormal:
		return guaranteed
	case level == bufferUnlimited, p.pace().Interval > 0: // a live migration decides itself when to throttle or give up
		limit = 2 * ram
	}
	if p.config.SpareMemory != nil {
		limit = min(limit, p.copy.Buffer().AllocatedBytes()+p.config.SpareMemory())
	}
	return max(guaranteed, limit)
}

// remainingPages collects the dirty pages and returns their number. Without a dirty page tracker
// that number is unknown, so it returns changed, the number of pages that changed in the previous
// pass.
func (p *Protector) remainingPages(changed uint64) uint64 {
	if pending := p.copy.CollectDirty(); p.copy.HasDirtyTracker() {
		return pending
	}
	return changed
}

// precopy copies dirty pages until a pause would be short, or cannot be made shorter.
func (p *Protector) precopy(ctx context.Context, captured *capturedState) error {
	if p.skipsPrecopy() {
		return nil
	}
	p.writeBehind(ctx)
	c := convergence{buffer: p.lastPrecopy.buffer, maxThrottle: p.maxThrottle()}
	var throttle throttle
	defer throttle.stop()
	remaining, sending, started := p.remainingPages(p.lastPrecopy.changed), time.Duration(0), time.Now()
	for pass := 0; ; pass++ {
		switch next := c.next(remaining, sending); {
		case next == pauseNow:
			return nil
		case next == giveUp, sending > 0 && p.buffersOutput && isOutputStarved(p, started):
			return fmt.Errorf("%w: throttled by %.0f %%, %v", errTooBusy, 100*c.throttle, captured.rates)
		}
		captured.throttled, captured.buffer = c.throttle, c.buffer
		throttle.set(ctx, p, c.throttle)
		began := time.Now()
		stats, flushed, err := p.pass(ctx, c.buffer, captured.Outdated)
		if err != nil {
			return err
		}
		took := time.Since(began).Seconds()
		if pass == 0 {
			captured.precopy = stats
		}
		if took > longPass.Seconds() {
			p.writeBehind(ctx)
		}
		if remaining, sending = p.remainingPages(stats.PagesChanged), 0; !flushed {
			continue
		}
		sending, captured.rates = time.Since(began), rates{float64(remaining*memory.PageSize) / took, float64(stats.PagesChanged*memory.PageSize) / took}
		if time.Since(started) > maxStallTime && remaining > stats.PagesChanged/2 {
			// Explain the delay now, because the checkpoint may take minutes to complete.
			p.setStrain(describeDelay(c.throttle, captured.rates))
		}
	}
}

// skipsPrecopy reports whether pre-copy is skipped because output is buffered and the guest dirties
// little memory. Pre-copy would then delay the output by more than it shortens the pause.
func (p *Protector) skipsPrecopy() bool {
	return p.lastPrecopy.quiet && p.budget().Latency > 0 && p.copy.PendingPages() <= quietPages
}

// protectColdPages write-protects the pages that the guest has stopped changing, if pre-copy does not. It runs
// after a checkpoint has released its output, every few checkpoints or when a pause has read many pages in vain.
func (p *Protector) protectColdPages(pause memory.CopyStats) {
	if p.sinceCollect++; p.skipsPrecopy() && (p.sinceCollect >= collectInterval || pause.PagesRead > 2*pause.PagesChanged+convergedPages) {
		p.sinceCollect = 0
		p.copy.CollectDirtyExceptHot()
	}
}

func (p *Protector) maxThrottle() float64 {
	if pace := p.pace(); pace.Interval > 0 {
		return pace.MaxSlowdown
	}
	if limit := p.budget().Slowdown; limit > 0 {
		return limit
	}
	return defaultMaxThrottle
}

// pass is one pre-copy pass: it reads all collected dirty pages into the buffer, and sends the
// buffer to the peer whenever it fills up. It uses one thread so as not to take CPUs from the
// guest, and leaves a quarter of the buffer free for the pause.
func (p *Protector) pass(ctx context.Context, level bufferLevel, outdated bool) (sum memory.CopyStats, flushed bool, err error) {
	for {
		if err := p.sender.CheckPeerHasSpaceForRAM(ctx, outdated); err != nil {
			return sum, flushed, err
		}
		limit := p.bufferLimit(level) / 4 * 3
		if level == bufferNormal && (flushed || p.sender.IsNextCheckpointFull()) && p.sender.CanSendPreCopy() {
			limit = streamBatch
		}
		stats, err := p.copy.FillBuffer(ctx, limit, 1)
		if sum = sum.Plus(stats); err != nil || p.copy.PendingPages() == 0 {
			return sum, flushed, err
		}
		if !p.sender.CanSendPreCopy() {
			if p.copy.Buffer().UsedBytes() < p.bufferLimit(level)/4*3 {
				continue // an older peer (release 0.2.0) accepts no more pre-copy data, so fill the rest of the buffer
			}
			if p.sender.FallBackToFullImage() {
				continue
			}
			return sum, flushed, fmt.Errorf("%w: the replica's host runs an older vmctl, for which this host must buffer all dirty pages, "+
				"and %d MiB are not enough", errNoMemory, limit>>20)
		}
		if err := p.sender.SendPreCopy(ctx, replica.OutgoingCheckpoint{Outdated: outdated}); err != nil {
			return sum, flushed, err
		}
		flushed = true
	}
}

// precopyForSwitchover shortens the downtime of a live migration. It sends dirty pages while the
// guest still runs, for as long as each pass has fewer pages than the one before.
func (p *Protector) precopyForSwitchover(ctx context.Context) error {
	p.writeBehind(ctx)
	previous, changed := uint64(p.LastCheckpoint().PageBytes/memory.PageSize), p.lastPrecopy.changed
	for range 4 {
		remaining := p.remainingPages(changed)
		if remaining <= convergedPages/4 {
			return nil
		}
		stats, _, err := p.pass(ctx, bufferBurst, false)
		if err != nil || remaining >= previous-previous/4 || p.pace().Rate > 0 || !p.sender.CanSendPreCopy() {
			return err
		}
		if err := p.sender.SendPreCopy(ctx, replica.OutgoingCheckpoint{}); err != nil {
			return err
		}
		previous, changed = remaining, stats.PagesChanged
	}
	return nil
}

// copyPaused reads as many dirty pages of the paused guest as fit in the buffer, using all CPUs.
func (p *Protector) copyPaused(ctx context.Context, level bufferLevel) (memory.CopyStats, error) {
	p.copy.CollectDirtyWhilePaused()
	return p.copy.FillBuffer(ctx, p.bufferLimit(max(level, bufferBurst)), runtime.NumCPU())
}

// sendOverflow sends the pages of a paused guest that did not fit in the buffer.
func (p *Protector) sendOverflow(ctx context.Context, out replica.OutgoingCheckpoint) error {
	for p.copy.PendingPages() > 0 {
		if !p.sender.CanSendPreCopy() {
			return errOverflow
		}
		if err := p.sender.SendPreCopy(ctx, out); err != nil {
			return err
		}
		if _, err := p.copy.FillBuffer(ctx, streamBatch, 1); err != nil {
			return err
		}
	}
	return nil
}

// updatePrecopyHistory records the page counts and buffer use of a successful capture, from which
// the next checkpoint's pre-copy starts.
func (p *Protector) updatePrecopyHistory(captured *capturedState) {
	p.lastPrecopy = precopyHistory{
		quiet:   captured.precopy.PagesRead+captured.memory.PagesRead <= quietPages,
		changed: max(captured.precopy.PagesChanged, captured.memory.PagesChanged),
	}
	// Start the next checkpoint with the buffer size that this one needed. Otherwise pre-copy would
	// again throttle the guest in vain before it enlarges the buffer.
	switch used := p.copy.Buffer().UsedBytes(); {
	case captured.buffer == bufferUnlimited && used > burstSize(p.config.RAMSize)/4*3:
		p.lastPrecopy.buffer = bufferUnlimited
	case used > bufferSize(p.config.RAMSize)/4*3:
		p.lastPrecopy.buffer = bufferBurst
	}
}

// throttle slows a running guest down by pausing it at short intervals.
type throttle struct {
	fraction float64
	cancel   context.CancelFunc
	done     chan struct{}
}

// throttleRunTime is how long a throttled guest runs between two pauses.
const throttleRunTime = 100 * time.Millisecond

func (t *throttle) set(ctx context.Context, p *Protector, fraction float64) {
	if fraction == t.fraction {
		return
	}
	t.stop()
	ctx, cancel := context.WithCancel(ctx)
	done := make(chan struct{})
	t.fraction, t.cancel, t.done = fraction, cancel, done
	stopped := min(time.Duration(float64(throttleRunTime)*fraction/(1-fraction)), maxSlowdownPause)
	running := time.Duration(float64(stopped) * (1 - fraction) / fraction)
	go func() {
		defer close(done)
		for wait.Sleep(ctx, running) {
			// Cancelling a command midway would leave the run state unknown.
			commands, cancel := context.WithTimeout(context.WithoutCancel(ctx), commandTimeout)
			began := time.Now()
			err := p.whilePaused(commands, func(context.Context) error { wait.Sleep(ctx, stopped-time.Since(began)); return nil })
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
