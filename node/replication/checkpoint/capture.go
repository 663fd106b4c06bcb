package checkpoint

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"golang.org/x/sys/unix"

	"vmctl/node/replication/mirror"
	"vmctl/vm/memory"
)

// checkpointRetryInterval is the wait after a skipped checkpoint.
const checkpointRetryInterval = 100 * time.Millisecond

// Stats describes a committed checkpoint and its cost.
type Stats struct {
	Sequence           uint64
	Time               time.Time     // when the guest was paused
	PrepareTime        time.Duration // from the start of the checkpoint to the pause
	Pause              time.Duration // how long the guest was paused
	Bytes              int64         // bytes of RAM and device state sent
	Full               bool
	PagesCopiedInPause uint64        // pages copied during the pause
	SincePrevious      time.Duration // time since the previous checkpoint's pause; 0 for the first
	SendTime           time.Duration // from the first byte to the peer's acknowledgement
	RateLimitWait      time.Duration // part of SendTime spent in the rate limiter
	SlowdownTime       time.Duration // part of Pause added to slow the guest down
	PageBytes          int64         // uncompressed size of the pages sent
	Rate               int64         // uncompressed bytes per second, measured on large transfers; 0 if unknown
	Throttled          float64       // fraction of time that the guest was paused during pre-copy

	rates  rates
	wasted time.Duration // how long a failed checkpoint paused or throttled the guest
}

// linkStage says how far the checkpoints on one link have brought the replica. A link passes through
// the stages in order, and skips the middle two unless output buffering needs another checkpoint.
type linkStage int

const (
	// awaitingFirstCheckpoint means that nothing has been committed on this link. The first checkpoint
	// carries all of guest memory and would delay output for too long, so output is not buffered yet.
	awaitingFirstCheckpoint linkStage = iota
	// awaitingBufferedCheckpoint means that output is buffered, but the newest checkpoint is older than that.
	awaitingBufferedCheckpoint
	// markingInSync means that MarkReplicaInSync runs in the background, because buffered output needs
	// checkpoints meanwhile. The peer must not discard its current checkpoint for them.
	markingInSync
	// markedInSync means that MarkReplicaInSync has returned.
	markedInSync
)

// loopState is what checkpointLoop remembers from one checkpoint to the next.
type loopState struct {
	stage         linkStage
	previousPause time.Time // of the last committed checkpoint
	skippingSince time.Time // when the first checkpoint that was skipped after that one began
	overruns      int       // how many of the skipped checkpoints exceeded a limit
}

// checkpointLoop takes checkpoints one after another until ctx ends or the link fails.
func (p *Protector) checkpointLoop(ctx context.Context, interval func() time.Duration) error {
	ctx, cancel := context.WithCancel(ctx)
	var marking sync.WaitGroup
	defer marking.Wait() // otherwise the replica could be marked in sync after the link has closed
	defer cancel()
	marked := make(chan error, 1)
	p.sentConnections, p.mirrorCheck = nil, mirrorCheck{}
	var loop loopState
	for {
		began := time.Now()
		committed, next, err := p.attemptCheckpoint(ctx, &loop, began, interval)
		if err != nil {
			return err
		}
		switch {
		case committed && loop.stage == awaitingFirstCheckpoint:
			if loop.stage, err = p.afterFirstCheckpoint(ctx); err != nil {
				return err
			}
			if loop.stage == awaitingBufferedCheckpoint {
				continue
			}
		case committed && loop.stage == awaitingBufferedCheckpoint:
			loop.stage = markingInSync
			marking.Go(func() { marked <- p.config.MarkReplicaInSync(ctx) })
		}
		if loop.stage == markingInSync {
			p.output.add(began)
			// Wait here rather than in waitForNextCheckpoint, which could start a switchover before
			// the MarkReplicaInSync call has returned.
			select {
			case err := <-marked:
				if err != nil {
					return err
				}
				loop.stage = markedInSync
			case <-time.After(time.Until(next())):
				continue
			}
		}
		if err := p.waitForNextCheckpoint(ctx, next); err != nil {
			return err
		}
	}
}

// afterFirstCheckpoint starts output buffering, if the guest has any, and returns the next stage. Unless
// buffering needs another checkpoint first, it marks the replica in sync.
func (p *Protector) afterFirstCheckpoint(ctx context.Context) (linkStage, error) {
	if p.config.Output != nil {
		if needsCheckpoint, err := p.config.Output.StartBuffering(ctx); needsCheckpoint || err != nil {
			return awaitingBufferedCheckpoint, err
		}
	}
	return markedInSync, p.config.MarkReplicaInSync(ctx)
}

// attemptCheckpoint takes one checkpoint, or skips it for a reason that may pass. next returns when the
// following attempt is due. An error closes the link to the peer.
func (p *Protector) attemptCheckpoint(
	ctx context.Context, loop *loopState, began time.Time, interval func() time.Duration,
) (committed bool, next func() time.Time, err error) {
	p.timing.yields = p.config.PauseSerializer.shouldYield(&p.timing, p.output.isWaiting(), began) && p.pace().Interval == 0
	p.output = waitingOutput{}
	p.buffersOutput = p.config.Output == nil || loop.stage != awaitingFirstCheckpoint
	var report Stats
	if loop.stage == markingInSync {
		report, err = takeCheckpoint(ctx, p, nil)
	} else {
		report, err = p.checkpoint(ctx)
	}
	if errors.Is(err, errTooBusy) {
		p.recordTooBusy(began)
	}
	overrun := errors.Is(err, errPauseExpired) || errors.Is(err, errTooBusy) || errors.Is(err, errOverflow)
	skipped := overrun || errors.Is(err, mirror.ErrNotInSync) || errors.Is(err, ErrCaptureNotReady)
	if err != nil && !skipped {
		return false, nil, err
	}
	p.timing.add(report)
	if overrun || !skipped {
		p.setStrain(describeStrain(report, err, p.timing.pause, p.timing.cost, interval(), p.budget(), !p.copy.HasDirtyTracker()))
	}
	if !skipped {
		if !loop.previousPause.IsZero() {
			report.SincePrevious = report.Time.Sub(loop.previousPause)
		}
		loop.previousPause, loop.skippingSince, loop.overruns = report.Time, time.Time{}, 0
		p.publishReport(report)
		return true, func() time.Time { return p.timing.next(began, p.output, interval(), p.pace().Interval, p.budget()) }, nil
	}
	if loop.skippingSince.IsZero() {
		loop.skippingSince = began
	}
	if p.buffersOutput && isOutputStarved(p, loop.skippingSince) {
		return false, nil, fmt.Errorf("the guest's output has waited too long for a checkpoint: %w", err)
	}
	// The skipped checkpoint's pages are sent with the next checkpoint. One cause is a
	// discard in the guest, which triggers a brief resync of part of a disk.
	p.log.Info("checkpoint skipped", "reason", err)
	if overrun {
		loop.overruns++
	}
	retry := time.Now().Add(max(backoff(report.wasted, max(loop.overruns, 1)), min(interval(), checkpointRetryInterval)-time.Since(began)))
	return false, func() time.Time { return retry }, nil
}

// FailClosedOutputBuffer is an output buffer that may keep holding packets after the link to the
// peer has closed, as with `degraded: hold`.
type FailClosedOutputBuffer interface {
	OutputBuffer
	BlocksWhenUnprotected() bool
}

// isOutputStarved reports whether buffered output has waited so long for a checkpoint that the link
// should be closed to release the output. It returns false with `degraded: hold`, because closing
// the link would then release nothing and would only make the replica outdated.
func isOutputStarved(p *Protector, since time.Time) bool {
	if output, ok := p.config.Output.(FailClosedOutputBuffer); ok && output.BlocksWhenUnprotected() {
		return false
	}
	return p.budget().Latency > 0 && time.Since(since) > cmp.Or(p.config.testAckTimeout, ackTimeout)
}

// migrationDecisionDelay is the time after each checkpoint in which a migration can decide to
// switch over instead of waiting for another checkpoint.
const migrationDecisionDelay = 5 * time.Millisecond

// waitForNextCheckpoint waits until the next checkpoint is due, which is sooner during a migration.
// Meanwhile it serves requests for a switchover, an invalidation or a memory verification. An error
// closes the link to the peer.
func (p *Protector) waitForNextCheckpoint(ctx context.Context, next func() time.Time) error {
	if p.pace().Interval > 0 {
		earliest, due := time.Now().Add(migrationDecisionDelay), next
		next = func() time.Time {
			if at := due(); at.After(earliest) {
				return at
			}
			return earliest
		}
	}
	for {
		wake, err := p.prepareWait(next)
		if wake == nil || err != nil {
			return err
		}
		select {
		case <-ctx.Done():
			return context.Cause(ctx)
		case err := <-p.replicatorErr:
			return err
		case task := <-p.tasks:
			if due, err := p.runTask(ctx, task); due || err != nil {
				return err
			}
		case req := <-p.switchovers:
			err := p.serveSwitchover(req)
			req.done <- err
			if err == nil {
				return ErrSwitchedOver
			}
			return nil
		case req := <-p.invalidations:
			err := p.sender.InvalidateCheckpoints(req.ctx, req.reason)
			req.done <- err
			return err
		case at := <-outputPending(p.config.Output):
			p.output.add(at)
		case <-wake:
		}
		if p.sampleIdleness(); !time.Now().Before(next()) {
			return nil
		}
		if p.output.isWaiting() && time.Since(p.output.since) < connectionsInterval { // the checkpoint carries them
			continue
		}
		if err := p.sendConnections(ctx); err != nil {
			return err
		}
	}
}

// prepareWait does the work that is due between checkpoints, and returns a channel that ends the wait. It
// returns nil if the replica needs a repair at once.
func (p *Protector) prepareWait(next func() time.Time) (wake <-chan time.Time, err error) {
	wait := connectionsInterval
	if !p.output.isWaiting() {
		if repair, err := p.audit(time.Now()); repair || err != nil {
			return nil, err
		}
	} else if _, ok := p.config.Machine.(ObservedMachine); ok {
		wait = p.output.sampleInterval(time.Now())
		if wait < time.Millisecond { // Go's timers would round up to a millisecond
			pause := unix.NsecToTimespec(int64(min(wait, max(time.Until(next()), 0))))
			_, wait = unix.Nanosleep(&pause, nil), 0 // an interruption only shortens the wait
		}
	}
	return time.After(min(time.Until(next()), wait)), nil
}

func (p *Protector) sampleIdleness() {
	if m, ok := p.config.Machine.(ObservedMachine); ok && p.output.isWaiting() {
		p.output.addSample(m.IsIdle(), time.Now())
	}
}

// outputPending returns the channel that reports packets waiting for a checkpoint, or nil if output
// is nil.
func outputPending(output OutputBuffer) <-chan time.Time {
	if output == nil {
		return nil
	}
	return output.WaitingSince()
}

func (p *Protector) framesToReplay(sequence uint64) []byte {
	if p.config.Output == nil {
		return nil
	}
	return p.config.Output.FramesToReplay(sequence)
}

// connectionsInterval is how often changes to the guest's open connections are sent to the peer
// between two checkpoints.
const connectionsInterval = 100 * time.Millisecond

func (p *Protector) sendConnections(ctx context.Context) error {
	if p.config.Connections == nil {
		return nil
	}
	open := p.config.Connections()
	if bytes.Equal(open, p.sentConnections) {
		return nil
	}
	p.sentConnections = open
	return p.sender.SendGuestNetworkConnections(ctx, open)
}

// checkpoint captures a checkpoint and sends it.
func (p *Protector) checkpoint(ctx context.Context) (Stats, error) {
	return takeCheckpoint(ctx, p, p.config.IsOutdated)
}

// takeCheckpoint implements checkpoint. isOutdated reports whether the peer may discard its current
// checkpoint; nil means that it may not.
func takeCheckpoint(ctx context.Context, p *Protector, isOutdated func() bool) (Stats, error) {
	release, err := p.lockCapture(ctx)
	if err != nil {
		return Stats{}, err
	}
	defer release()
	began := time.Now()
	var captured capturedState
	awaitResume, err := p.captureCheckpoint(ctx, &captured, isOutdated != nil && isOutdated())
	if err != nil {
		wasted := captured.pause
		if errors.Is(err, errTooBusy) {
			wasted = time.Since(began)
		}
		return Stats{wasted: wasted}, fmt.Errorf("take a checkpoint: %w", err)
	}
	// Check that no write has bypassed QEMU's mirror jobs. A failed job stays failed, so the check
	// can run after the pause, in parallel with the transfer.
	var check sync.WaitGroup
	defer check.Wait()
	var checkErr error
	check.Go(func() {
		if checkErr = awaitResume(); checkErr == nil {
			checkErr = p.checkMirrorsAfterPause(ctx, captured.wasRunning)
		}
	})
	out := captured.OutgoingCheckpoint
	out.Output = p.framesToReplay(out.Sequence)
	out.BeforeCommit = func() error { check.Wait(); return cmp.Or(checkErr, p.beforeCommit(ctx)) }
	out.Outdated, out.OutputAwaitsCommit = isOutdated != nil && isOutdated(), p.budget().Latency > 0
	out.IsMigrationRound = p.config.IsMigrationRound != nil && p.config.IsMigrationRound()
	sent, err := p.sender.SendCheckpoint(ctx, out)
	if check.Wait(); checkErr != nil {
		return Stats{}, fmt.Errorf("take a checkpoint: %w", checkErr)
	}
	if err != nil {
		return Stats{}, err
	}
	p.stopBootableWatch()
	if p.config.Output != nil {
		p.config.Output.ReleaseCheckpoint(captured.Sequence)
	}
	p.protectColdPages(captured.memory)
	p.copy.Buffer().FreeUnused(bufferSize(p.config.RAMSize))
	p.log.Debug("checkpoint", "sequence", captured.Sequence, "pause", captured.pause, "stop", captured.pausedAt.Sub(captured.requestedAt), "memory", captured.memory.Duration,
		"devices", captured.deviceTime, "continue", captured.resumeTime, "send", sent.WriteTime, "acknowledge", sent.Duration-sent.WriteTime, "read", captured.memory.PagesRead, "pages", sent.Pages, "patched", sent.Patched, "bytes", sent.Bytes+uint64(sent.DeviceStateBytes))
	return Stats{Sequence: captured.Sequence, Time: captured.pausedAt, PrepareTime: max(captured.requestedAt.Sub(began)-sent.PrecopyTime, 0), Throttled: captured.throttled, rates: captured.rates, Pause: captured.pause, Full: sent.Full, PagesCopiedInPause: captured.memory.PagesChanged,
		Bytes: int64(sent.Bytes) + int64(sent.DeviceStateBytes), SendTime: sent.Duration, RateLimitWait: sent.RateLimitWait, SlowdownTime: captured.slowdownTime,
		PageBytes: int64(sent.Pages+sent.Patched) * memory.PageSize, Rate: sent.Rate}, nil
}

// captureCheckpoint runs pre-copy, assigns a sequence number and captures the guest. If output is waiting, it may
// return while the guest is still being resumed. After a success, the caller must call awaitResume before it
// reads the timings in captured.
func (p *Protector) captureCheckpoint(ctx context.Context, captured *capturedState, outdated bool) (awaitResume func() error, err error) {
	captured.Outdated = outdated
	if err := p.sender.CheckPeerHasSpaceForRAM(ctx, outdated); err != nil {
		return nil, err
	}
	if err := p.precopy(ctx, captured); err != nil {
		return nil, err
	}
	if captured.Sequence, err = p.sender.NextSequence(); err != nil {
		return nil, err
	}
	captured.copyMemory = func(ctx context.Context) (memory.CopyStats, error) {
		stats, err := p.copyPaused(ctx, captured.buffer)
		if err == nil && p.copy.PendingPages() > 0 {
			err = errOverflow
		}
		return stats, err
	}
	if p.budget().Latency > 0 {
		captured.complete = make(chan struct{})
	}
	captured.releaseSlot = p.config.PauseSerializer.acquire(ctx)
	resumed := make(chan error, 1)
	go func() {
		err := p.pauseAndCapture(ctx, captured, pauseTimeout, nil)
		captured.releaseSlot()
		resumed <- err
	}()
	awaitResume = func() error { return <-resumed }
	select {
	case <-captured.complete:
	case err = <-resumed:
		awaitResume = func() error { return nil }
	}
	if err != nil {
		if p.lastPrecopy = (precopyHistory{changed: unknownPages}); errors.Is(err, errOverflow) {
			p.lastPrecopy.buffer = max(captured.buffer, bufferBurst)
		}
		return nil, err
	}
	p.updatePrecopyHistory(captured)
	return awaitResume, nil
}
