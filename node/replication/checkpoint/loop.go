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
	"vmctl/node/replication/replica"
)

// checkpointRetryInterval is the wait after a skipped checkpoint.
const checkpointRetryInterval = 100 * time.Millisecond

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
	commitWaits   commitWaits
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
			marking.Go(func() { marked <- p.config.Replica.MarkInSync(ctx) })
		}
		if loop.stage == markingInSync {
			p.output.add(began)
			// Wait here rather than in waitForNextCheckpoint, which could start a switchover before
			// the MarkInSync call has returned.
			select {
			case err := <-marked:
				if err != nil {
					return err
				}
				loop.stage = markedInSync
			case <-time.After(max(time.Until(next()), minMarkingInterval)):
				continue
			}
		}
		if err := p.waitForNextCheckpoint(ctx, next); err != nil {
			return err
		}
	}
}

// minMarkingInterval keeps cheap checkpoints from following each other without a break while MarkInSync waits for a vote.
const minMarkingInterval = 5 * time.Millisecond

// afterFirstCheckpoint starts output buffering, if the guest has any, and returns the next stage. Unless
// buffering needs another checkpoint first, it marks the replica in sync.
func (p *Protector) afterFirstCheckpoint(ctx context.Context) (linkStage, error) {
	if p.config.Output != nil {
		if needsCheckpoint, err := p.config.Output.StartBuffering(ctx); needsCheckpoint || err != nil {
			return awaitingBufferedCheckpoint, err
		}
	}
	return markedInSync, p.config.Replica.MarkInSync(ctx)
}

// attemptCheckpoint takes one checkpoint, or skips it for a reason that may pass. next returns when the
// following attempt is due. An error closes the link to the peer.
func (p *Protector) attemptCheckpoint(
	ctx context.Context, loop *loopState, began time.Time, interval func() time.Duration,
) (committed bool, next func() time.Time, err error) {
	p.timing.yields = p.config.PauseSerializer.shouldYield(&p.timing, p.output.isWaiting(), began) && p.pace().Interval == 0
	p.isAwaited = p.output.isWaiting()
	waitingSince := p.output.since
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
	if !skipped {
		loop.commitWaits.add(waitingSince, time.Now(), p.budget())
	}
	if overrun || !skipped {
		strain := describeStrain(report, err, p.timing.pause, p.timing.cost, interval(), p.budget(), !p.copy.HasDirtyTracker())
		p.setStrain(cmp.Or(strain, loop.commitWaits.verdict))
	}
	if !skipped {
		if !loop.previousPause.IsZero() {
			report.SincePrevious = report.Time.Sub(loop.previousPause)
		}
		loop.previousPause, loop.skippingSince, loop.overruns = report.Time, time.Time{}, 0
		p.publishReport(report)
		if err := p.checkOutputKeepsUp(report, began); err != nil {
			return false, nil, err
		}
		return true, func() time.Time { return p.timing.next(began, p.output, interval(), p.pace().Interval, p.budget()) }, nil
	}
	isFirstSkip := loop.skippingSince.IsZero()
	if isFirstSkip {
		loop.skippingSince = began
	}
	if p.buffersOutput && isOutputStarved(p, loop.skippingSince) {
		return false, nil, fmt.Errorf("the guest's output has waited too long for a checkpoint: %w", err)
	}
	// The skipped checkpoint's pages are sent with the next checkpoint. One cause is a
	// discard in the guest, which triggers a brief resync of part of a disk.
	if isFirstSkip || overrun { // only overruns back off; other causes would fill the log
		p.log.Info("checkpoint skipped", "reason", err)
	}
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
	waited := time.Since(since)
	if p.config.FlushGate != nil {
		waited = p.config.FlushGate.HeldFor(since)
	}
	return p.budget().Latency > 0 && waited > cmp.Or(p.config.testAckTimeout, ackTimeout)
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
			wait = min(wait, max(time.Until(next()), 0))
			end := time.Now().Add(wait)
			pause := unix.NsecToTimespec(int64(wait))
			_ = unix.Nanosleep(&pause, nil)
			wait = time.Until(end) // some is left after an interruption, or with a simulated clock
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

// connectionsInterval is how often changes to the guest's open connections are sent to the peer
// between two checkpoints.
const connectionsInterval = 100 * time.Millisecond

func (p *Protector) sendConnections(ctx context.Context) error {
	if p.config.CheckpointPolicy == nil {
		return nil
	}
	open := p.config.CheckpointPolicy.Connections()
	if bytes.Equal(open, p.sentConnections) {
		return nil
	}
	p.sentConnections = open
	return p.sender.SendGuestNetworkConnections(ctx, open)
}

// invalidateRequest asks the checkpoint loop to invalidate the replica's checkpoints.
type invalidateRequest struct {
	ctx    context.Context
	reason string
	done   chan error // capacity 1
}

// InvalidateCheckpoints tells the replica that the guest was stopped deliberately and must not be
// resumed. A checkpoint in progress is sent first. The call fails if there is no link.
func (p *Protector) InvalidateCheckpoints(ctx context.Context, reason string) error {
	ctx, cancel := context.WithTimeout(ctx, ackTimeout)
	defer cancel()
	p.mu.Lock()
	loop := p.loopDone
	p.mu.Unlock()
	if loop == nil {
		return replica.ErrLinkLost
	}
	req := invalidateRequest{ctx, reason, make(chan error, 1)}
	select {
	case p.invalidations <- req:
		return <-req.done
	case <-loop:
		return replica.ErrLinkLost
	case <-ctx.Done():
		return fmt.Errorf("invalidate the replica's checkpoints: %w", ctx.Err())
	}
}

// markLoopRunning records that the checkpoint loop is running, until the returned function is
// called.
func (p *Protector) markLoopRunning() (end func()) {
	loop := make(chan struct{})
	set := func(done chan struct{}) {
		p.mu.Lock()
		defer p.mu.Unlock()
		p.loopDone = done
	}
	set(loop)
	return func() { set(nil); close(loop) }
}

// The first checkpoint of a large guest can take minutes. Its disks are in sync by then, so a peer that
// has no older checkpoint could already boot the guest, as with protection restart. Such a replica is
// called bootable.

// markBootable lets the peer fail over by booting the guest, if the ReplicaState allows that. The caller must
// then run the returned function, which watches the mirrors in place of the checkpoints until the first is committed.
func (p *Protector) markBootable(ctx context.Context) (watch func() error, _ error) {
	if p.diskOwner != nil { // only the link of the disks makes the replica eligible
		return nil, nil
	}
	if err := p.checkMirrors(ctx); err != nil { // the boot files may have taken long since the end of the resync
		return nil, err
	}
	if marked, err := p.config.Replica.MarkBootable(ctx); !marked || err != nil {
		return nil, err
	}
	ctx, p.endBootable = context.WithCancel(ctx)
	return func() error {
		if err := p.watchMirrors(ctx); !errors.Is(err, context.Canceled) {
			return err
		}
		return nil
	}, nil
}

// Output buffering starts only after the first checkpoint, so resuming that checkpoint would undo writes that the guest has
// confirmed to clients. A failover to a bootable replica must boot such a guest, or must not happen.

// mustNotBeResumed reports whether a checkpoint is that first one. It is then marked like a round of a migration.
func (p *Protector) mustNotBeResumed(c replica.OutgoingCheckpoint) bool {
	return c.OutputAwaitsCommit && !c.OutputBuffered && !c.Outdated && !p.buffersOutput
}

func (p *Protector) stopBootableWatch() {
	if p.endBootable != nil {
		p.endBootable()
		p.endBootable = nil
	}
}
