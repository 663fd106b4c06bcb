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
// collect in a buffer, where a page that changes again replaces itself, and are sent once, after the pause.
// Only a full image, and a delta for which this host lacks the memory, are sent while they are being read.

var (
	// errTooBusy means that pre-copy does not converge, so a short pause is impossible.
	errTooBusy = errors.New("the guest dirties its memory faster than it can be sent, and this host lacks the memory to buffer it")
	// errOverflow means that a pause was abandoned because its dirty pages did not fit in the
	// buffer.
	errOverflow = errors.New("the guest had more dirty pages in the pause than the buffer holds")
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
	// growthStep is the number of bytes by which the buffer grows before the spare memory is checked again.
	growthStep = 64 << 20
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

// burstSize returns the buffer size allowed for the pause of a snapshot, if the host can spare the memory.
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

// convergence decides how pre-copy proceeds. Passes continue while each leaves fewer dirty pages. If
// they stop doing so while a pause is still impossible, the guest is throttled.
type convergence struct {
	throttle    float64 // fraction of time that the guest is paused
	maxThrottle float64 // upper limit of throttle

	minRemaining uint64 // fewest dirty pages seen so far; 0 before the first pass
	stalls       int
	stallTime    time.Duration
}

// passResult describes a pre-copy pass.
type passResult struct {
	memory.CopyStats               // its Duration excludes what was read while pages were being sent
	sending          time.Duration // 0 if all pages have fitted in the buffer
}

const (
	// Pre-copy escalates after maxStalls passes, or maxStallTime, in which the number of dirty pages did not fall.
	maxStalls    = 3
	maxStallTime = 2 * time.Second
	// A pass that only reads takes about as long as a pause would. shortPause is not worth another pass, and
	// riskyPause is too near the guard's timeout.
	shortPause = 20 * time.Millisecond
	riskyPause = pauseTimeout / 2
)

// next returns the next step. remaining is the number of dirty pages after the last pass.
func (c *convergence) next(remaining uint64, last passResult) precopyStep {
	switch {
	case remaining <= convergedPages:
		return pauseNow
	case c.minRemaining == 0 || remaining < c.minRemaining-c.minRemaining/4:
		c.restartAt(remaining)
		return copyAgain
	case last.sending == 0 && last.Duration < shortPause:
		return pauseNow
	}

	c.stalls++
	c.stallTime += last.Duration + last.sending
	sentInVain := last.sending > 0 && remaining >= c.minRemaining
	switch {
	case sentInVain && c.throttle < c.maxThrottle: // another such pass would send the same pages again
	case c.stalls < maxStalls && c.stallTime < maxStallTime:
		return copyAgain
	case last.sending == 0 && (last.Duration < riskyPause || c.throttle >= c.maxThrottle):
		return pauseNow
	case c.throttle >= c.maxThrottle:
		return giveUp
	}

	c.throttle = min(c.throttle+throttleStep, c.maxThrottle)
	c.restartAt(remaining)
	return copyAgain
}

func (c *convergence) restartAt(remaining uint64) {
	c.minRemaining = remaining
	c.stalls = 0
	c.stallTime = 0
}

// precopyHistory summarizes the previous pre-copy and pause. The checkpoint loop owns it.
type precopyHistory struct {
	quiet   bool   // the previous checkpoint read few pages
	changed uint64 // pages that changed in the previous checkpoint; an estimate for the next if dirty pages are not tracked
}

// bufferLimit returns the current maximum size of the buffer.
func (p *Protector) bufferLimit() int64 {
	limit := 2 * p.config.RAMSize // so that the share of pre-copy holds all pages
	if p.config.Memory != nil {
		limit = min(limit, p.copy.Buffer().AllocatedBytes()+p.config.Memory.Spare())
	}

	return max(bufferSize(p.config.RAMSize), limit)
}

// fillBuffer reads pending pages until the buffer has maxBytes, and deducts its growth from the spare memory.
func (p *Protector) fillBuffer(ctx context.Context, maxBytes int64, threads int) (memory.CopyStats, error) {
	before := p.PageBufferBytes()
	stats, err := p.copy.FillBuffer(ctx, maxBytes, threads)

	growth := p.PageBufferBytes() - before
	if growth > 0 && p.config.Memory != nil {
		p.config.Memory.Spend(growth)
	}

	return stats, err
}

// retainedBufferSize returns how much of the buffer may stay allocated after a checkpoint. The next one is
// probably as large, and fresh memory would cost more than the copy.
func (p *Protector) retainedBufferSize(sent replica.SendStats) int64 {
	guaranteed := bufferSize(p.config.RAMSize)
	needed := int64(sent.Pages+sent.Patched) * memory.PageSize
	if sent.Full || needed <= guaranteed {
		return guaranteed
	}

	return max(guaranteed, min(2*needed, p.bufferLimit()/2))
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

	spent := &captured.effort
	spent.tracking = p.DirtyPageTracking().Name
	writeBehind := func() {
		began := time.Now()
		p.writeBehind(ctx)
		spent.drive += time.Since(began)
	}
	collect := func(changed uint64) uint64 {
		began := time.Now()
		remaining := p.remainingPages(changed)
		spent.reading += time.Since(began)
		return remaining
	}

	c := convergence{maxThrottle: p.maxThrottle()}
	var throttle throttle
	defer throttle.stop()

	writeBehind()
	remaining := collect(p.lastPrecopy.changed)
	started := time.Now()
	var last passResult
	for pass := 0; ; pass++ {
		next := c.next(remaining, last)
		// An abandoned pause leaves the buffer full, and only a pass makes room in it.
		needsRoom := pass == 0 && p.copy.Buffer().UsedBytes() > p.bufferLimit()/4*3
		if next == pauseNow && !needsRoom {
			return nil
		}
		if next == giveUp || (last.sending > 0 && p.buffersOutput && isOutputStarved(p, started)) {
			p.sender.DropRepeatedPreCopy()
			return fmt.Errorf("%w: throttled by %.0f %%, %v", errTooBusy, 100*c.throttle, *spent)
		}

		captured.throttled = c.throttle
		throttle.set(ctx, p, c.throttle)

		began := time.Now()
		var err error
		last, err = p.pass(ctx, captured.Outdated)
		if err != nil {
			return err
		}
		if pass == 0 {
			captured.precopy = last.CopyStats
		}
		if time.Since(began) > longPass {
			writeBehind()
		}

		remaining = collect(last.PagesChanged)
		spent.reading += last.Duration
		if !p.copy.HasDirtyTracker() {
			last.Duration = 0 // the pause reads all memory, however many passes precede it
		}
		if last.sending == 0 {
			continue
		}

		spent.sent = p.sender.PreCopyStats()
		spent.changedBytes = int64(remaining) * memory.PageSize
		spent.period = time.Since(began)
		if time.Since(started) > maxStallTime && remaining > last.PagesChanged/2 {
			// Explain the delay now, because the checkpoint may take minutes to complete.
			p.setStrain(describeDelay(c.throttle, *spent))
		}
	}
}

// catchUpAfter reads the pages that the guest has dirtied during a long wait between pre-copy and the pause.
func (p *Protector) catchUpAfter(ctx context.Context, waited time.Duration) {
	if waited < longPass || !p.copy.HasDirtyTracker() {
		return
	}

	pending := p.copy.CollectDirty()
	if pending <= convergedPages {
		return
	}

	_, _ = p.fillBuffer(ctx, p.bufferLimit()/4*3, memory.Threads(pending)) // the pause meets the error again
}

// checkOutputKeepsUp fails if buffered output has waited too long for a large checkpoint, and the next would be
// about as large. The error closes the link, which releases the output.
func (p *Protector) checkOutputKeepsUp(last Stats, began time.Time) error {
	if !p.buffersOutput || last.PageBytes <= bufferSize(p.config.RAMSize) || !isOutputStarved(p, began) {
		return nil
	}

	remaining := p.remainingPages(p.lastPrecopy.changed)
	if int64(remaining)*memory.PageSize < last.PageBytes/2 {
		return nil
	}

	return fmt.Errorf("the guest's output waits too long for its checkpoints: %v", last.effort)
}

// skipsPrecopy reports whether pre-copy is skipped because output is buffered and the guest dirties
// little memory. Pre-copy would then delay the output by more than it shortens the pause.
func (p *Protector) skipsPrecopy() bool {
	isUrgent := p.isAwaited || p.budget().holdsAll()
	return p.lastPrecopy.quiet && isUrgent && p.copy.PendingPages() <= quietPages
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

// pass is one pre-copy pass: it reads all collected dirty pages into the buffer, and leaves a quarter of the
// buffer free for the pause. If they do not fit, it sends pages until the rest does. The first pass of a
// full image sends all of them.
func (p *Protector) pass(ctx context.Context, outdated bool) (result passResult, err error) {
	buffer := p.copy.Buffer()
	limit := int64(math.MaxInt64)
	streams := false
	for {
		if err := p.sender.CheckPeerHasSpaceForRAM(ctx, outdated); err != nil {
			return result, err
		}

		// The limit only falls, so that a pass does not alternate between sending and buffering.
		limit = min(limit, p.bufferLimit()/4*3)
		streams = streams || (p.sender.IsNextCheckpointFull() && p.sender.PreCopyStats().Chunks == 0)
		overflows := result.sending > 0 && buffer.UsedBytes()+int64(p.copy.PendingPages())*memory.PageSize > limit
		batch := limit
		if streams || overflows {
			batch = streamBatch
		}

		read, err := p.fillBuffer(ctx, min(batch, buffer.UsedBytes()+growthStep), memory.Threads(p.copy.PendingPages()))
		result.CopyStats = result.Plus(read)
		if err != nil || p.copy.PendingPages() == 0 {
			return result, err
		}
		if buffer.UsedBytes() < batch {
			continue
		}

		began := time.Now()
		read, err = p.sender.SendPreCopyAndRefill(ctx, replica.OutgoingCheckpoint{Outdated: outdated}, streamBatch)
		if err != nil {
			return result, err
		}

		read.Duration = 0
		result.CopyStats = result.Plus(read)
		result.sending += max(time.Since(began), 1)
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
		stats, err := p.pass(ctx, false)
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
func (p *Protector) copyPaused(ctx context.Context) (memory.CopyStats, error) {
	p.copy.CollectDirtyWhilePaused()
	return p.fillBuffer(ctx, p.bufferLimit(), runtime.NumCPU())
}

// sendOverflow sends the pages of a paused guest that did not fit in the buffer.
func (p *Protector) sendOverflow(ctx context.Context, out replica.OutgoingCheckpoint) error {
	for p.copy.PendingPages() > 0 {
		if !p.sender.CanSendPreCopy() {
			return errOverflow
		}
		_, err := p.sender.SendPreCopyAndRefill(ctx, out, streamBatch)
		if err != nil {
			return err
		}
		if _, err := p.copy.FillBuffer(ctx, streamBatch, runtime.NumCPU()); err != nil {
			return err
		}
	}
	return nil
}

// updatePrecopyHistory records the page counts of a successful capture, from which
// the next checkpoint's pre-copy starts.
func (p *Protector) updatePrecopyHistory(captured *capturedState) {
	p.lastPrecopy = precopyHistory{
		quiet:   captured.precopy.PagesRead+captured.memory.PagesRead <= quietPages,
		changed: max(captured.precopy.PagesChanged, captured.memory.PagesChanged),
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
