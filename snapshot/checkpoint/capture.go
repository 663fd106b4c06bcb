package checkpoint

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"vmctl/snapshot/memory"
	"vmctl/snapshot/mirror"
)

// checkpointRetryInterval is the wait after a skipped checkpoint.
const retryCheckpoint = 100 * time.Millisecond

// Report describes a committed checkpoint and its cost.
type Report struct {
	Sequence  uint64
	Time      time.Time     // when the guest was paused
	Before    time.Duration // from the start of the checkpoint to the pause
	Pause     time.Duration // how long the guest was paused
	Bytes     int64         // bytes of RAM and device state sent
	Full      bool
	Copied    uint64        // pages copied during the pause
	Span      time.Duration // time since the previous checkpoint's pause; 0 for the first
	Sent      time.Duration // from the first byte to the peer's acknowledgement
	Waited    time.Duration // part of SendTime spent in the rate limiter
	Held      time.Duration // part of Pause added to slow the guest down
	Memory    int64         // uncompressed size of the pages sent
	Rate      int64         // uncompressed bytes per second, measured on large transfers; 0 if unknown
	Throttled float64       // fraction of time that the guest was paused during pre-copy

	rates rates
	lost  time.Duration // time that a failed attempt cost the guest
}

// checkpointLoop takes checkpoints one after another until ctx ends or the link fails.
func (p *Protector) checkpoints(ctx context.Context, interval func() time.Duration) error {
	synced, gated := false, false
	take := p.checkpoint
	var counting chan error // receives the result of a Synced call in progress
	ctx, cancel := context.WithCancel(ctx)
	var telling sync.WaitGroup
	defer telling.Wait() // otherwise the replica could be marked in sync after the link has closed
	defer cancel()
	p.told = nil
	held := p.config.Output == nil
	var before, skipping time.Time
	failures := 0
	for {
		began := time.Now()
		p.rhythm.yields = p.config.Turns.yields(&p.rhythm, !p.waits.IsZero(), began) && p.pace().Interval == 0
		p.waits = time.Time{}
		p.holdsOutput = held
		report, err := take(ctx)
		if errors.Is(err, errTooBusy) {
			p.noteTooBusy(began)
		}
		overrun := errors.Is(err, errPauseEnded) || errors.Is(err, errTooBusy) || errors.Is(err, errOverflow)
		passing := overrun || errors.Is(err, mirror.ErrNotInSync) || errors.Is(err, ErrNotYet)
		if err != nil && !passing {
			return err
		}
		p.rhythm.add(report)
		if overrun || !passing {
			p.setStrain(strainOf(report, err, p.rhythm.pause, p.rhythm.cost, interval(), !p.copy.Tracked()))
		}
		next := func() time.Time { return p.rhythm.next(began, p.waits, interval(), p.pace().Interval, p.budget()) }
		if passing {
			if skipping.IsZero() {
				skipping = began
			}
			if held && starved(p, skipping) {
				return fmt.Errorf("the guest's output has waited too long for a checkpoint: %w", err)
			}
			// The skipped checkpoint's pages are sent with the next checkpoint. One cause is a
			// discard in the guest, which triggers a brief resync of part of a disk.
			p.log.Info("checkpoint skipped", "reason", err)
			if overrun {
				failures++
			}
			retry := time.Now().Add(max(backoff(report.lost, max(failures, 1)), min(interval(), retryCheckpoint)-time.Since(began)))
			next = func() time.Time { return retry }
		} else {
			if !before.IsZero() {
				report.Span = report.Time.Sub(before)
			}
			before, skipping, failures = report.Time, time.Time{}, 0
			p.report(report)
		}
		if !held && !passing {
			// Output buffering starts only after the first checkpoint, which carries all of guest
			// memory and would delay output for too long.
			again, err := p.config.Output.Hold(ctx)
			if err != nil {
				return err
			}
			if held, gated = true, again; again {
				continue
			}
		}
		if !synced && !passing {
			synced = true
			if gated { // buffered output needs checkpoints while the peer records that it is in sync
				counting = make(chan error, 1)
				take = func(ctx context.Context) (Report, error) { return checkpointFor(ctx, p, nil) }
				telling.Go(func() { counting <- p.config.Synced(ctx) })
			} else if err := p.config.Synced(ctx); err != nil {
				return err
			}
		}
		if counting != nil {
			p.waits = began
			select { // skip waitForNextCheckpoint: no switchover may start yet
			case err := <-counting:
				if err != nil {
					return err
				}
				counting, take = nil, p.checkpoint
			case <-time.After(time.Until(next())):
				continue
			}
		}
		if err := p.rest(ctx, next); err != nil {
			return err
		}
	}
}

// StrictOutput is an Output that can keep buffering after the link has closed.
type StrictOutput interface {
	Output
	Strict() bool
}

// isOutputStarved reports whether buffered output has waited so long for a checkpoint that the link
// should be closed to release the output. It returns false for strict output: closing the link
// would release nothing and would only make the replica outdated.
func starved(p *Protector, since time.Time) bool {
	if output, ok := p.config.Output.(StrictOutput); ok && output.Strict() {
		return false
	}
	return p.budget().Latency > 0 && time.Since(since) > cmp.Or(p.config.patience, ackTimeout)
}

// migrationDecisionDelay is the time after each checkpoint in which a migration can decide to
// switch over instead of waiting for another checkpoint.
const decided = 5 * time.Millisecond

// waitForNextCheckpoint waits until the next checkpoint is due, which is sooner during a migration.
// Meanwhile it serves the other requests that need the sender. An error closes the link.
func (p *Protector) rest(ctx context.Context, next func() time.Time) error {
	if p.pace().Interval > 0 {
		least, due := time.Now().Add(decided), next
		next = func() time.Time {
			if at := due(); at.After(least) {
				return at
			}
			return least
		}
	}
	for {
		if repair, err := p.audit(time.Now()); repair || err != nil {
			return err
		}
		select {
		case <-ctx.Done():
			return context.Cause(ctx)
		case err := <-p.failed:
			return err
		case e := <-p.errands:
			if due, err := p.run(ctx, e); due || err != nil {
				return err
			}
		case h := <-p.handings:
			err := p.hand(h)
			h.done <- err
			if err == nil {
				return ErrHandedOver
			}
			return nil
		case v := <-p.voidings:
			err := p.sender.Void(v.ctx, v.reason)
			v.done <- err
			return err
		case at := <-waits(p.config.Output):
			if p.waits.IsZero() {
				p.waits = at
			}
		case <-time.After(min(time.Until(next()), tellEvery)):
		}
		if !time.Now().Before(next()) {
			return nil
		}
		if err := p.tellConnections(ctx); err != nil {
			return err
		}
	}
}

// outputPending returns output's Pending channel, or nil if output is nil.
func waits(output Output) <-chan time.Time {
	if output == nil {
		return nil
	}
	return output.Waits()
}

// connectionsInterval is how often changes to the guest's open connections are sent to the peer
// between two checkpoints.
const tellEvery = 100 * time.Millisecond

func (p *Protector) tellConnections(ctx context.Context) error {
	if p.config.Connections == nil {
		return nil
	}
	open := p.config.Connections()
	if bytes.Equal(open, p.told) {
		return nil
	}
	p.told = open
	return p.sender.Tell(ctx, open)
}

// checkpoint captures a checkpoint and sends it.
func (p *Protector) checkpoint(ctx context.Context) (Report, error) {
	return checkpointFor(ctx, p, p.config.Detached)
}

// takeCheckpoint implements checkpoint. isOutdated reports whether the peer may discard its current
// checkpoint; nil means that it may not.
func checkpointFor(ctx context.Context, p *Protector, detached func() bool) (Report, error) {
	release, err := p.use(ctx)
	if err != nil {
		return Report{}, err
	}
	defer release()
	began := time.Now()
	taken, err := p.capture(ctx, detached != nil && detached())
	if err != nil {
		lost := taken.pause
		if errors.Is(err, errTooBusy) {
			lost = time.Since(began)
		}
		return Report{lost: lost}, fmt.Errorf("take a checkpoint: %w", err)
	}
	// A failed mirror stays failed, so the check can run after the pause and in parallel with the
	// transfer.
	var asking sync.WaitGroup
	defer asking.Wait()
	var failed error
	asking.Go(func() { failed = p.mirrored(ctx) })
	taken.Vouch = func() error { asking.Wait(); return failed }
	taken.Outdated, taken.Awaited = detached != nil && detached(), p.budget().Latency > 0
	sent, err := p.sender.Send(ctx, taken.Outgoing)
	if unmirrored := taken.Vouch(); unmirrored != nil {
		return Report{}, fmt.Errorf("take a checkpoint: %w", unmirrored)
	}
	if err != nil {
		return Report{}, err
	}
	if p.config.Output != nil {
		p.config.Output.Release(taken.Sequence)
	}
	if p.skipsPrecopy() {
		p.copy.Refresh()
	}
	p.copy.Buffer().Trim(bufferSize(p.config.RAMSize))
	p.log.Debug("checkpoint", "sequence", taken.Sequence, "pause", taken.pause, "stop", taken.at.Sub(taken.asked), "memory", taken.memory.Duration,
		"devices", taken.devices, "continue", taken.going, "send", sent.Out, "acknowledge", sent.Duration-sent.Out, "pages", sent.Pages, "bytes", sent.Bytes+uint64(sent.Blob))
	return Report{Sequence: taken.Sequence, Time: taken.at, Before: max(taken.asked.Sub(began)-sent.Draft, 0), Throttled: taken.throttled, rates: taken.rates, Pause: taken.pause, Full: sent.Full, Copied: taken.memory.Pages,
		Bytes: int64(sent.Bytes) + int64(sent.Blob), Sent: sent.Duration, Waited: sent.Waited, Held: taken.held,
		Memory: int64(sent.Pages) * memory.PageSize, Rate: sent.Rate}, nil
}

// captureCheckpoint runs pre-copy, assigns a sequence number and captures the guest, which then
// resumes.
func (p *Protector) capture(ctx context.Context, outdated bool) (taken instant, err error) {
	taken.Outdated = outdated
	if err := p.sender.Reserve(ctx, outdated); err != nil {
		return taken, err
	}
	if err := p.precopy(ctx, &taken); err != nil {
		return taken, err
	}
	if taken.Sequence, err = p.sender.Number(); err != nil {
		return taken, err
	}
	taken.copyMemory = func(ctx context.Context) (memory.Stats, error) {
		stats, err := p.copyStopped(ctx, taken.buffer)
		if err == nil && p.copy.Pending() > 0 {
			err = errOverflow
		}
		return stats, err
	}
	taken.endTurn = p.config.Turns.take(ctx)
	defer taken.endTurn()
	p.rhythm.work(p.work.part(p.config.PID))
	if err := p.takeInstant(ctx, &taken, pauseBound, nil); err != nil {
		if p.precopied = (precopied{changed: unknownPages}); errors.Is(err, errOverflow) {
			p.precopied.buffer = max(taken.buffer, burst)
		}
		return taken, err
	}
	p.copied(&taken)
	return taken, nil
}
