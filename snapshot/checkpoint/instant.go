package checkpoint

import (
	"context"
	"errors"
	"fmt"
	"time"

	"vmctl/snapshot/memory"
	"vmctl/snapshot/replica"
)

// errPauseExpired means that the guard resumed the guest before the capture was complete.
var errPauseEnded = errors.New("the guard stopped the pause, because it took too long")

// ErrNotYet means that the guest cannot be captured at the moment. The caller should retry later.
var ErrNotYet = errors.New("no checkpoint is possible yet")

// pauseTimeout is the maximum pause for a checkpoint, even if the agent dies during the pause.
// commandTimeout limits each step within the pause.
const (
	pauseBound   = 2 * time.Second
	commandBound = 5 * time.Second
	closeBound   = time.Second
)

// capturedState is the state of a guest captured in one pause, with the timings of that pause.
type instant struct {
	replica.Outgoing               // the caller sets Sequence
	ran              bool          // the guest was running and must be resumed
	asked            time.Time     // when the pause was requested
	bound            time.Duration // maximum length of the pause
	at               time.Time     // when the guest was paused
	pause            time.Duration // from the request until the guest resumed
	held             time.Duration // part of pause added to slow the guest down
	endTurn          func()        // lets other guests pause; nil if no slot is held
	memory           memory.Stats  // pages copied during the pause
	devices, going   time.Duration // parts of pause spent saving devices and resuming

	precopy   memory.Stats // first pre-copy pass
	buffer    allowance    // buffer level at the end of pre-copy
	throttled float64      // see Report.Throttled
	rates     rates

	// copyMemory copies the dirty pages of the paused guest.
	copyMemory func(context.Context) (memory.Stats, error)
	// captureDisks captures the local disks for a snapshot. If it is nil, a marker is sent through
	// the mirrors instead.
	kept func(context.Context) error
}

// pauseAndCapture captures memory, device state and a marker on every disk in a single pause. All
// such captures must go through this function, which guarantees the following:
//   - Nothing else changes the guest's run state during the capture.
//   - The guest stays paused throughout, for at most timeout. After that the guard resumes the
//     guest, and the capture fails with errPauseExpired.
//   - A guest that the user has paused is captured as it is and stays paused.
//   - A guest that was running is resumed after any failure, even if ctx has ended.
//
// If transfer is not nil, it is called last, while the guest is still paused. If transfer succeeds,
// the peer owns the guest and the guest is not resumed here.
func (p *Protector) takeInstant(ctx context.Context, taken *instant, bound time.Duration, give func(context.Context) error) error {
	return p.config.Machine.Exclusive(ctx, func(ctx context.Context) (err error) {
		defer func() {
			if err == nil && give != nil {
				return
			}
			if err == nil {
				p.hold(ctx, taken)
			}
			ended, endErr := p.goOn(ctx, taken)
			p.work.goOn(p.config.PID)
			taken.pause = p.work.runs.Sub(taken.asked) // QEMU stops the vCPUs first and then flushes the disks
			if err == nil && endErr == nil && ended {
				endErr = errPauseEnded
			}
			err = errors.Join(err, endErr)
		}()
		if err := p.standStill(ctx, taken, bound); err != nil {
			return err
		}
		if err := p.take(ctx, taken); err != nil || give == nil {
			return err
		}
		if err := p.mirrored(ctx); err != nil {
			return err
		}
		return give(ctx)
	})
}

// whilePaused runs f while the guest is paused and has no disk writes in flight.
func (p *Protector) withoutWrites(ctx context.Context, f func(context.Context) error) error {
	var pause instant
	var err error
	if pause.Sequence, err = p.number(); err != nil {
		return err
	}
	return p.config.Machine.Exclusive(ctx, func(ctx context.Context) (err error) {
		defer func() {
			_, endErr := p.goOn(ctx, &pause)
			err = errors.Join(err, endErr)
		}()
		m := p.config.Machine
		state, err := m.Doing(ctx)
		if err != nil {
			return err
		}
		if state == "running" {
			if err := m.BeginPause(ctx, pause.Sequence, pauseBound); err != nil {
				p.neverBegun(ctx, pause.Sequence)
				return err
			}
			pause.ran = true
		}
		if err := m.StandStill(ctx); err != nil { // also drains the writes of a guest that is already paused
			return err
		}
		return f(ctx)
	})
}

// nextSequence returns the next sequence number. Pauses and checkpoints share one counter.
func (p *Protector) number() (uint64, error) {
	if p.sender != nil {
		return p.sender.Number()
	}
	counter, err := replica.OpenCounter(p.config.Counter)
	if err != nil {
		return 0, err
	}
	return counter.Next(0)
}

// pauseGuest pauses a running guest for at most timeout. It leaves a guest that the user has paused
// as it is.
func (p *Protector) standStill(ctx context.Context, taken *instant, bound time.Duration) error {
	ctx, cancel := context.WithTimeout(ctx, commandBound)
	defer cancel()
	m := p.config.Machine
	state, err := m.Doing(ctx)
	if err != nil {
		return err
	}
	taken.RunState = state
	running := state == "running"
	if !running && state != "paused" {
		return fmt.Errorf("the guest is %s", state)
	}
	if p.config.Lost != nil {
		taken.Lost = p.config.Lost()
	}
	taken.asked = time.Now()
	// The guard must not resume a guest that the user has paused, so the guard is notified only for
	// a running guest.
	if running {
		if err := m.BeginPause(ctx, taken.Sequence, bound); err != nil {
			p.neverBegun(ctx, taken.Sequence)
			return err
		}
		taken.ran, taken.asked, taken.bound = true, time.Now(), bound
		if err := m.StandStill(ctx); err != nil {
			return err
		}
	}
	taken.at = time.Now()
	taken.Time = taken.at.UnixNano()
	if p.config.Output != nil && taken.kept == nil {
		taken.Held = p.config.Output.Mark(taken.Sequence)
	}
	return nil
}

// abortPause closes a pause after BeginPause has failed. If only the guard's reply was late, the
// pause is open at the guard and would block all further pauses until this agent exits.
func (p *Protector) neverBegun(ctx context.Context, id uint64) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), closeBound)
	defer cancel()
	if _, err := p.config.Machine.EndPause(ctx, id); err != nil {
		p.log.Debug("a pause that was not begun is not closed", "pause", id, "reason", err) // the guard refused the pause, or will get this request late
	}
}

// capturePaused performs the steps that need the guest to be paused. It saves device state and
// memory concurrently. That is safe because saving a device never writes to guest memory: QEMU's
// own migration saves devices after it has sent all memory.
func (p *Protector) take(ctx context.Context, taken *instant) (err error) {
	ctx, cancel := context.WithTimeout(ctx, commandBound)
	defer cancel()
	devices := make(chan error, 1)
	go func() {
		var err error
		began := time.Now()
		taken.Blob, err = p.config.Machine.SaveDevices(ctx)
		if taken.devices = time.Since(began); err == nil && taken.kept != nil {
			err = taken.kept(ctx)
		}
		if err != nil {
			cancel() // the memory is useless without the device state
		}
		devices <- err
	}()
	if p.config.Connections != nil {
		taken.Connections = p.config.Connections()
	}
	taken.memory, err = p.takeMemory(ctx, taken)
	if failed := <-devices; failed != nil {
		return failed
	}
	if err != nil || p.replicator == nil || taken.kept != nil {
		return err
	}
	return p.replicator.Mark(ctx, taken.Sequence)
}

// captureMemory copies guest memory, including video memory.
func (p *Protector) takeMemory(ctx context.Context, taken *instant) (memory.Stats, error) {
	if p.config.Screen != nil {
		if err := p.config.Screen(ctx); err != nil {
			return memory.Stats{}, err
		}
	}
	if taken.ran { // copying is pointless once the guard has resumed the guest
		var cancel context.CancelFunc
		ctx, cancel = context.WithDeadlineCause(ctx, taken.asked.Add(taken.bound), errPauseEnded)
		defer cancel()
	}
	stats, err := taken.copyMemory(ctx)
	if err != nil && ctx.Err() != nil {
		err = context.Cause(ctx)
	}
	return stats, err
}

// checkMirrors returns nil if every mirror has carried all guest writes since it was started.
func (p *Protector) mirrored(ctx context.Context) error {
	if p.replicator == nil {
		return nil
	}
	return p.config.Mirror.Check(ctx)
}

// resumeGuest resumes the guest if it was running, and notifies the guard. It ignores the
// cancellation of ctx, because a lost link must not leave the guest paused.
func (p *Protector) goOn(ctx context.Context, taken *instant) (ended bool, err error) {
	if !taken.ran {
		return false, nil
	}
	m := p.config.Machine
	told, cancel := context.WithTimeout(context.WithoutCancel(ctx), commandBound)
	defer cancel()
	began := time.Now()
	err = m.Continue(told)
	taken.going = time.Since(began)
	// EndPause gets its own timeout, because Continue may have used up the first: QEMU hangs while
	// a disk write waits for the peer. A pause left open would block all later pauses.
	closed, cancel := context.WithTimeout(context.WithoutCancel(ctx), commandBound)
	defer cancel()
	ended, endErr := m.EndPause(closed, taken.Sequence)
	return ended, errors.Join(err, endErr)
}
