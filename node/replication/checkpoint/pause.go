package checkpoint

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"vmctl/node/replication/replica"
	"vmctl/vm"
	"vmctl/vm/memory"
)

// errPauseExpired means that the guard resumed the guest before the capture was complete.
var errPauseExpired = errors.New("the guard resumed the guest because the pause took too long")

// ErrCaptureNotReady means that the guest cannot be captured at the moment. The caller should retry later.
var ErrCaptureNotReady = errors.New("no checkpoint is possible yet")

// pauseTimeout is the maximum pause for a checkpoint, even if the agent dies during the pause.
// commandTimeout limits each step within the pause.
const (
	pauseTimeout      = 2 * time.Second
	commandTimeout    = 5 * time.Second
	abortPauseTimeout = time.Second
)

// maxPause returns how long a checkpoint or a snapshot may pause the guest.
func (p *Protector) maxPause() time.Duration {
	return cmp.Or(p.config.testPauseTimeout, pauseTimeout)
}

// capturedState is the state of a guest captured in one pause, with the timings of that pause.
type capturedState struct {
	replica.OutgoingCheckpoint                  // the caller sets Sequence
	wasRunning                 bool             // the guest was running and must be resumed
	announcedAt                time.Time        // before the guard heard of the pause
	requestedAt                time.Time        // when the pause was requested
	timeout                    time.Duration    // maximum length of the pause
	pausedAt                   time.Time        // when the guest was paused
	pause                      time.Duration    // from the request until the guest resumed
	slowdownTime               time.Duration    // part of pause added to slow the guest down
	releaseSlot                func()           // lets the next guest on this node pause; nil if pauses are not serialized
	releaseWrites              func()           // completes the writes that settleDisks withholds; may be nil
	memory                     memory.CopyStats // pages copied during the pause
	beforeOwnFlushes           *FlushReading    // set if the guest has flushed nothing in the pause, but QEMU has
	writesAtStop               uint64           // the FlushedWrites after those flushes
	deviceTime, resumeTime     time.Duration    // parts of pause spent saving devices and resuming

	precopy   memory.CopyStats // first pre-copy pass
	throttled float64          // fraction of time that the guest was paused during pre-copy
	effort    effort

	// copyMemory copies the dirty pages of the paused guest.
	copyMemory func(context.Context) (memory.CopyStats, error)
	// captureDisks captures the local disks for a snapshot. If it is nil, a rollback marker is sent
	// to the replica's disks instead.
	captureDisks func(context.Context) error
	// complete, if not nil, may be closed before the guest is resumed, once the capture has succeeded.
	complete chan struct{}
}

// isWellInTime reports whether the guard's timeout for the pause is still far away. It reads the wall clock
// too, because the monotonic clock stops while the host is suspended.
func (c *capturedState) isWellInTime() bool {
	return c.wasRunning && max(time.Since(c.announcedAt), time.Since(c.announcedAt.Round(0)).Abs()) < c.timeout/2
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
func (p *Protector) pauseAndCapture(ctx context.Context, captured *capturedState, timeout time.Duration, transfer func(context.Context) error) error {
	return p.config.Machine.WithRunStateLock(ctx, func(ctx context.Context) (err error) {
		defer func() {
			if err == nil && transfer != nil {
				return
			}
			early := false
			p.forgetOwnFlushes(captured)
			if err == nil {
				p.extendPause(ctx, captured)
				if early = captured.complete != nil && captured.isWellInTime(); early {
					close(captured.complete)
				}
			}
			expired, endErr := p.resumeGuest(ctx, captured)
			p.resumedAt = time.Now()
			if !captured.requestedAt.IsZero() { // otherwise the capture failed before it paused the guest
				// Measured from the request, because QEMU stops the vCPUs before it flushes the disks and replies.
				captured.pause = p.resumedAt.Sub(captured.requestedAt)
			}
			if err == nil && endErr == nil && expired && !early {
				endErr = errPauseExpired
			}
			err = errors.Join(err, endErr)
		}()
		if m, has := p.hostUSB(); has && transfer != nil { // a switchover reads memory after the device state is saved
			if err := m.DetachHostUSB(ctx); err != nil {
				return err
			}
		}
		if err := p.pauseGuest(ctx, captured, timeout); err != nil {
			return err
		}
		if err := p.capturePaused(ctx, captured); err != nil || transfer == nil {
			return err
		}
		if err := p.checkMirrors(ctx); err != nil {
			return err
		}
		return transfer(ctx)
	})
}

// whilePaused runs f while the guest is paused and has no disk writes in flight.
func (p *Protector) whilePaused(ctx context.Context, f func(context.Context) error) error {
	var pause capturedState
	var err error
	if pause.Sequence, err = p.nextSequence(); err != nil {
		return err
	}
	return p.config.Machine.WithRunStateLock(ctx, func(ctx context.Context) (err error) {
		defer func() {
			p.forgetOwnFlushes(&pause)
			_, endErr := p.resumeGuest(ctx, &pause)
			err = errors.Join(err, endErr)
		}()
		m := p.config.Machine
		state, err := m.QueryStatus(ctx)
		if err != nil {
			return err
		}
		if state == "running" {
			pause.announcedAt = time.Now()
			pause.timeout = p.maxPause()
			if err := m.AnnouncePause(ctx, pause.Sequence, pause.timeout); err != nil {
				p.abortPause(ctx, pause.Sequence)
				return err
			}
			pause.wasRunning = true
			err = p.stopRunningGuest(ctx, &pause)
		} else {
			err = m.StopCPUs(ctx) // drains the writes of a guest that is already paused
		}
		if err != nil {
			return err
		}
		return f(ctx)
	})
}

// nextSequence returns the next sequence number. Pauses and checkpoints share one counter.
func (p *Protector) nextSequence() (uint64, error) {
	if p.sender != nil {
		return p.sender.NextSequence()
	}
	counter, err := replica.OpenSequenceCounter(p.config.SequenceCounterPath)
	if err != nil {
		return 0, err
	}
	return counter.Next(0)
}

// pauseGuest pauses a running guest for at most timeout. It leaves a guest that the user has paused
// as it is.
func (p *Protector) pauseGuest(ctx context.Context, captured *capturedState, timeout time.Duration) error {
	ctx, cancel := context.WithTimeout(ctx, commandTimeout)
	defer cancel()
	if captured.releaseWrites != nil {
		defer captured.releaseWrites()
	}
	m := p.config.Machine
	state, err := p.runState(ctx)
	if err != nil {
		return err
	}
	captured.RunState = state
	running := state == "running"
	if state == string(vm.StateIOError) { // keep the link: the replica is intact, and the guest may fail over to it
		return fmt.Errorf("%w: the guest is paused by a disk error", ErrCaptureNotReady)
	}
	if !running && state != "paused" {
		return fmt.Errorf("the guest is %s", state)
	}
	if p.config.CheckpointPolicy != nil {
		captured.ClockLag = p.config.CheckpointPolicy.ClockLag()
	}
	captured.requestedAt = time.Now()
	captured.announcedAt = captured.requestedAt
	// The guard must not resume a guest that the user has paused, so the guard is notified only for
	// a running guest.
	if running {
		if err := m.AnnouncePause(ctx, captured.Sequence, timeout); err != nil {
			p.abortPause(ctx, captured.Sequence)
			return err
		}
		captured.wasRunning, captured.requestedAt, captured.timeout = true, time.Now(), timeout
		if captured.releaseWrites != nil {
			timer := time.AfterFunc(stopDelay, captured.releaseWrites)
			defer timer.Stop()
		}
		if err := p.stopRunningGuest(ctx, captured); err != nil {
			return err
		}
	}
	captured.pausedAt = time.Now()
	captured.Time = captured.pausedAt.UnixNano()
	if p.config.Output != nil && captured.captureDisks == nil {
		captured.OutputBuffered = p.config.Output.AssignToCheckpoint(captured.Sequence)
	}
	return nil
}

func (p *Protector) runState(ctx context.Context) (string, error) {
	if m, ok := p.config.Machine.(ObservedMachine); ok && m.IsKnownToRun() {
		return string(vm.StateRunning), nil
	}
	return p.config.Machine.QueryStatus(ctx)
}

// abortPause tells the guard that a pause is over, after AnnouncePause has failed. The announcement
// may have arrived although its reply timed out. The guard would then refuse all further pauses
// until this agent exits.
func (p *Protector) abortPause(ctx context.Context, id uint64) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), abortPauseTimeout)
	defer cancel()
	if _, err := p.config.Machine.EndPause(ctx, id); err != nil {
		p.log.Debug("cannot close a pause that failed to begin", "pause", id, "reason", err) // the guard refused the pause, or will get this request late
	}
}

// capturePaused performs the steps that need the guest to be paused.
func (p *Protector) capturePaused(ctx context.Context, captured *capturedState) (err error) {
	ctx, cancel := context.WithTimeout(ctx, max(commandTimeout, p.maxPause()))
	defer cancel()
	if _, has := p.hostUSB(); has {
		err = p.captureUntilUSBIdle(ctx, captured)
	} else {
		err = p.captureConcurrently(ctx, captured)
	}
	if err != nil || p.replicator == nil || captured.captureDisks != nil {
		return err
	}
	return p.replicator.QueueRollbackMarker(ctx, captured.Sequence)
}

// captureConcurrently saves device state and memory at the same time. That is safe because saving a device
// never writes to guest memory: QEMU's own migration saves devices after it has sent all memory.
func (p *Protector) captureConcurrently(ctx context.Context, captured *capturedState) (err error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	devices := make(chan error, 1)
	go func() {
		var err error
		began := time.Now()
		captured.DeviceState, err = p.config.Machine.SaveDevices(ctx)
		if captured.deviceTime = time.Since(began); err == nil && captured.captureDisks != nil {
			err = captured.captureDisks(ctx)
		}
		if err != nil {
			cancel() // the memory is useless without the device state
		}
		devices <- err
	}()
	if p.config.CheckpointPolicy != nil {
		captured.Connections = p.config.CheckpointPolicy.Connections()
	}
	captured.memory, err = p.captureMemory(ctx, captured)
	if deviceErr := <-devices; deviceErr != nil {
		return deviceErr
	}
	return err
}

// captureMemory copies guest memory, including video memory.
func (p *Protector) captureMemory(ctx context.Context, captured *capturedState) (memory.CopyStats, error) {
	if p.config.SyncVideoRAM != nil {
		if err := p.config.SyncVideoRAM(ctx); err != nil {
			return memory.CopyStats{}, err
		}
	}
	if captured.wasRunning { // copying is pointless once the guard has resumed the guest
		var cancel context.CancelFunc
		ctx, cancel = context.WithDeadlineCause(ctx, captured.requestedAt.Add(captured.timeout), errPauseExpired)
		defer cancel()
	}
	stats, err := captured.copyMemory(ctx)
	if err != nil && ctx.Err() != nil {
		err = context.Cause(ctx)
	}
	return stats, err
}

// checkMirrors returns nil if every mirror has carried all guest writes since it was started.
func (p *Protector) checkMirrors(ctx context.Context) error {
	if p.replicator == nil {
		return nil
	}
	return p.config.Mirror.Check(ctx)
}

// mirrorCheck remembers the last successful checkMirrors of a checkpoint.
type mirrorCheck struct {
	at        time.Time
	jobEvents uint64
}

// mirrorCheckLifetime is how long QEMU's events stand in for a query of the mirror jobs.
const mirrorCheckLifetime = time.Second

// checkMirrorsAfterPause is like checkMirrors, but asks QEMU only if a job may have changed.
func (p *Protector) checkMirrorsAfterPause(ctx context.Context, wasRunning bool) error {
	now, known := mirrorCheck{at: time.Now()}, false
	if m, ok := p.config.Machine.(ObservedMachine); ok && wasRunning {
		now.jobEvents, known = m.BlockJobEvents()
	}
	if known && now.jobEvents == p.mirrorCheck.jobEvents && now.at.Sub(p.mirrorCheck.at) < mirrorCheckLifetime {
		return nil
	}
	p.mirrorCheck = mirrorCheck{}
	err := p.checkMirrors(ctx)
	if err == nil && known {
		p.mirrorCheck = now
	}
	return err
}

// resumeGuest resumes the guest if it was running, and notifies the guard. It ignores the
// cancellation of ctx, because a lost link must not leave the guest paused.
func (p *Protector) resumeGuest(ctx context.Context, captured *capturedState) (expired bool, err error) {
	if !captured.wasRunning {
		return false, nil
	}
	m := p.config.Machine
	resumeCtx, cancel := context.WithTimeout(context.WithoutCancel(ctx), commandTimeout)
	defer cancel()
	began := time.Now()
	err = m.ResumeCPUs(resumeCtx)
	captured.resumeTime = time.Since(began)
	// Use a new timeout for EndPause. ResumeCPUs may have used up the first one, because QEMU hangs
	// while a disk write waits for the peer. Without EndPause, the guard would refuse all later
	// pauses.
	endCtx, cancel := context.WithTimeout(context.WithoutCancel(ctx), commandTimeout)
	defer cancel()
	expired, endErr := m.EndPause(endCtx, captured.Sequence)
	return expired, errors.Join(err, endErr)
}

// hostUSBMachine is a Machine that can have USB devices of the host. Their transfers complete, and are written
// to guest memory, even while the guest is paused.
type hostUSBMachine interface {
	HasHostUSB() bool
	DetachHostUSB(context.Context) error
}

func (p *Protector) hostUSB() (hostUSBMachine, bool) {
	m, ok := p.config.Machine.(hostUSBMachine)
	return m, ok && m.HasHostUSB()
}

// captureUntilUSBIdle copies memory until no USB transfer completes meanwhile. Otherwise the xHCI's state could
// disagree with its event ring in memory, and the resumed guest would lose the controller. The loop ends because a
// paused guest queues no new transfers.
func (p *Protector) captureUntilUSBIdle(ctx context.Context, captured *capturedState) (err error) {
	if p.config.CheckpointPolicy != nil {
		captured.Connections = p.config.CheckpointPolicy.Connections()
	}
	var before []byte
	for copied := false; ; copied = true {
		began := time.Now()
		if captured.DeviceState, err = p.config.Machine.SaveDevices(ctx); err != nil {
			return err
		}
		captured.deviceTime += time.Since(began)
		controller := vm.HostUSBControllerState(captured.DeviceState)
		if controller == nil {
			return errors.New("QEMU's device state lacks the USB controller")
		}
		if copied && bytes.Equal(controller, before) {
			break
		}
		before = controller
		stats, err := p.captureMemory(ctx, captured)
		if captured.memory = captured.memory.Plus(stats); err != nil {
			return err
		}
	}
	if captured.captureDisks == nil {
		return nil
	}
	return captured.captureDisks(ctx)
}
