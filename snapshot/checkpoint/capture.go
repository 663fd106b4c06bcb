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

// retryCheckpoint is the wait after a checkpoint that was left out.
const retryCheckpoint = 100 * time.Millisecond

// Report says what the newest committed checkpoint was and cost.
type Report struct {
	Sequence  uint64
	Time      time.Time     // of the pause
	Before    time.Duration // from its beginning until the pause
	Pause     time.Duration // the guest was stopped
	Bytes     int64         // RAM and device state sent
	Full      bool
	Copied    uint64        // pages copied in the pause
	Span      time.Duration // since the pause of the one before; 0: there is none
	Sent      time.Duration // from the first byte to the peer's word that it has it
	Waited    time.Duration // of Sent, to send no faster than allowed
	Held      time.Duration // of the pause, to slow the guest
	Memory    int64         // bytes of the pages sent, as the guest has them
	Rate      int64         // of those a second that have got through where there was much to send; 0: not known
	Throttled float64       // the part of its time that the guest was stopped during pre-copy

	rates rates
	lost  time.Duration // by the guest, for an attempt that has failed
}

// checkpoints takes one after the other.
func (p *Protector) checkpoints(ctx context.Context, interval func() time.Duration) error {
	synced, gated := false, false
	take := p.checkpoint
	var counting chan error // has the outcome of a Synced that is under way
	ctx, cancel := context.WithCancel(ctx)
	var telling sync.WaitGroup
	defer telling.Wait() // or the replica might count after the link has ended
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
			// Its pages go with the next one. A discard in the guest has a part
			// of a disk compared again, which takes a moment.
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
			// What the guest sends does not wait for the first checkpoint, which has all of its
			// memory.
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
			if gated { // output needs checkpoints while the peer stores that its replica counts
				counting = make(chan error, 1)
				take = func(ctx context.Context) (Report, error) { return checkpointFor(ctx, p, nil) }
				telling.Go(func() { counting <- p.config.Synced(ctx) })
			} else if err := p.config.Synced(ctx); err != nil {
				return err
			}
		}
		if counting != nil {
			p.waits = began
			select { // no rest, for nothing is handed over yet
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

// StrictOutput is an Output that may stay held when the link has ended.
type StrictOutput interface {
	Output
	Strict() bool
}

// starved says that the link is to end, so that output leaves which has had no checkpoint
// since then. Where it would not leave, the replica had better go on counting.
func starved(p *Protector, since time.Time) bool {
	if output, ok := p.config.Output.(StrictOutput); ok && output.Strict() {
		return false
	}
	return p.budget().Latency > 0 && time.Since(since) > cmp.Or(p.config.patience, ackTimeout)
}

// decided is how long whoever moves a guest has after a checkpoint to say that no other is
// needed.
const decided = 5 * time.Millisecond

// rest waits for the next checkpoint's time, which a move brings forward, or does what else
// needs the sender. An error ends the link.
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

// waits tells when output begins to wait.
func waits(output Output) <-chan time.Time {
	if output == nil {
		return nil
	}
	return output.Waits()
}

// tellEvery is how often the peer hears of the guest's connections between two
// checkpoints, if they have changed.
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

// checkpoint captures one and sends it.
func (p *Protector) checkpoint(ctx context.Context) (Report, error) {
	return checkpointFor(ctx, p, p.config.Detached)
}

// checkpointFor is checkpoint. detached says whether the peer may drop the one it has; nil: no.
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
	// A mirror that has failed stays so. Neither the guest nor the way to the peer need wait
	// for the answer.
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

// capture takes a numbered checkpoint of the guest, which goes on.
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
