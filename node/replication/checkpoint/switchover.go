package checkpoint

import (
	"context"
	"errors"
	"fmt"
	"time"

	"vmctl/node/replication/mirror"
	"vmctl/node/replication/replica"
)

// ErrSwitchedOver ends replication after ownership of the guest has been transferred to the peer.
var ErrSwitchedOver = errors.New("the guest was switched over to its partner")

// switchoverTimeout is the maximum pause for a switchover, including the transfer of the final
// checkpoint. After the timeout the guest resumes on this host.
const switchoverTimeout = 20 * time.Second

// switchoverRequest asks the checkpoint loop to perform a switchover.
type switchoverRequest struct {
	ctx      context.Context
	transfer func(context.Context, uint64) error
	// postCopy, if set, runs instead of a final checkpoint.
	postCopy func(context.Context) error
	done     chan error // capacity 1
}

// SwitchOver pauses the guest, sends a final checkpoint to the peer, and passes the checkpoint's
// sequence number to the callback. The callback makes the peer the owner and terminates the local
// QEMU. If any step fails, including the callback, the guest resumes on this host. If there is no
// link with an in-sync replica, SwitchOver waits for one until ctx ends.
func (p *Protector) SwitchOver(ctx context.Context, transferOwnership func(ctx context.Context, sequence uint64) error) error {
	if p.sender == nil {
		return errors.New("switchover: the guest has no checkpoints")
	}
	p.awaitDiscards(ctx)
	req := switchoverRequest{ctx: ctx, transfer: transferOwnership, done: make(chan error, 1)}
	select {
	case p.switchovers <- req:
		return <-req.done
	case <-ctx.Done():
		return fmt.Errorf("switchover: the replica is not ready: %w", ctx.Err())
	}
}

// discardWait is how long a switchover waits for the replica to free the space of recent discards.
const discardWait = 10 * time.Second

func (p *Protector) awaitDiscards(ctx context.Context) {
	if p.replicator != nil {
		p.replicator.AwaitDiscards(ctx, discardWait)
	}
}

func (p *Protector) serveSwitchover(req switchoverRequest) (err error) {
	release, err := p.lockCapture(req.ctx)
	if err != nil {
		return err
	}
	defer release()
	if p.replicator != nil {
		var resume func()
		if resume, err = p.replicator.SuspendResync(req.ctx); err != nil {
			return err
		}
		defer func() {
			if err != nil { // otherwise the disks are the peer's now
				resume()
			}
		}()
	}
	if req.postCopy != nil {
		return req.postCopy(req.ctx)
	}
	return p.switchOver(req.ctx, req.transfer)
}

// switchOver is the part of SwitchOver that runs in the checkpoint loop.
func (p *Protector) switchOver(ctx context.Context, transfer func(context.Context, uint64) error) error {
	captured := capturedState{
		OutgoingCheckpoint: replica.OutgoingCheckpoint{IgnoreRateLimit: true},
		copyMemory:         p.copyPaused,
	}
	p.settleAttachedReads(ctx, p.readPatience())
	err := p.precopyForSwitchover(ctx)
	if err == nil {
		captured.Sequence, err = p.sender.NextSequence()
	}
	if err != nil {
		return fmt.Errorf("switchover: %w", err)
	}
	err = p.pauseAndCapture(ctx, &captured, switchoverTimeout, func(ctx context.Context) error {
		if err := p.sendOverflow(ctx, captured.OutgoingCheckpoint); err != nil {
			return err
		}
		captured.Output = p.framesToReplay(captured.Sequence)
		sent, err := p.sender.SendCheckpoint(ctx, captured.OutgoingCheckpoint)
		if err != nil {
			return err
		}
		p.publishReport(Stats{
			Sequence:           captured.Sequence,
			Time:               captured.pausedAt,
			Pause:              time.Since(captured.requestedAt),
			Full:               sent.Full,
			PagesCopiedInPause: captured.memory.PagesChanged,
			Bytes:              int64(sent.Bytes) + int64(sent.DeviceStateBytes),
			SendTime:           sent.Duration,
		})
		return p.transferOwnership(ctx, captured, transfer)
	})
	if err != nil {
		return fmt.Errorf("switchover: %w", err)
	}
	return nil
}

// transferOwnership calls transfer if the guest has stayed paused throughout. It first calls
// EndPause, so that the guard's pause timeout cannot resume the guest.
func (p *Protector) transferOwnership(ctx context.Context, captured capturedState, transfer func(context.Context, uint64) error) error {
	if captured.wasRunning {
		expired, err := p.config.Machine.EndPause(ctx, captured.Sequence)
		if err != nil {
			return err
		}
		if expired {
			return errPauseExpired
		}
	}
	p.final.Store(&captured.OutgoingCheckpoint)
	p.quiesced.Store(true) // must be set before QEMU is killed
	err := transfer(ctx, captured.Sequence)
	p.quiesced.Store(err == nil)
	return err
}

// FinalState returns the state of the guest that is paused for a switchover, apart from its memory. Call it from the callback
// that transfers ownership.
func (p *Protector) FinalState() *replica.OutgoingCheckpoint { return p.final.Load() }

// SwitchOverPostCopy performs the switchover of a post-copy migration. It pauses the guest and
// calls loadOnPeer to load the device state on the peer; guest memory stays on this host.
// wasRunning tells whether the peer should resume the guest. transferOwnership then makes the peer
// the owner and terminates the local QEMU. If any step fails, including the ownership transfer, the
// guest resumes on this host.
func (p *Protector) SwitchOverPostCopy(
	ctx context.Context,
	loadOnPeer func(ctx context.Context, devices []byte, wasRunning bool) error,
	transferOwnership func(context.Context) error,
) error {
	postCopy := func(ctx context.Context) error {
		if err := p.switchOverPostCopy(ctx, loadOnPeer, transferOwnership); err != nil {
			return fmt.Errorf("post-copy switchover: %w", err)
		}
		return nil
	}
	if p.sender == nil {
		return postCopy(ctx)
	}
	p.awaitDiscards(ctx)
	req := switchoverRequest{ctx: ctx, postCopy: postCopy, done: make(chan error, 1)}
	select {
	case p.switchovers <- req:
		return <-req.done
	case <-ctx.Done():
		return fmt.Errorf("switchover: the replica is not ready: %w", ctx.Err())
	}
}

func (p *Protector) switchOverPostCopy(ctx context.Context, load func(context.Context, []byte, bool) error, transfer func(context.Context) error) error {
	var captured capturedState
	var err error
	if captured.Sequence, err = p.nextSequence(); err != nil {
		return err
	}
	return p.config.Machine.WithRunStateLock(ctx, func(ctx context.Context) (err error) {
		defer func() {
			if err != nil {
				_, endErr := p.resumeGuest(ctx, &captured)
				err = errors.Join(err, endErr)
			}
		}()
		if m, has := p.hostUSB(); has { // the memory must not change while the peer pulls it
			if err := m.DetachHostUSB(ctx); err != nil {
				return err
			}
		}
		if err := p.pauseGuest(ctx, &captured, switchoverTimeout); err != nil {
			return err
		}
		if err := p.checkMirrors(ctx); err != nil {
			return err
		}
		devices, err := p.config.Machine.SaveDevices(ctx)
		if err != nil {
			return err
		}
		// While the disks are in sync, a write is acknowledged only after it reaches the peer, so
		// the peer has every completed write.
		if p.replicator != nil && p.replicator.State().Phase != mirror.InSync {
			return mirror.ErrNotInSync
		}
		if err := load(ctx, devices, captured.wasRunning); err != nil {
			return err
		}
		captured.DeviceState = devices
		return p.transferOwnership(ctx, captured, func(ctx context.Context, _ uint64) error { return transfer(ctx) })
	})
}

// WithCheckpoints returns a second Protector for a guest of which p replicates only the disks. It takes checkpoints
// beside p's mirrors and link, so the replica stays in sync when checkpoints begin and end. config is p's configuration
// with the guest's memory added. The second Protector must be closed before p's mirrors are stopped.
func (p *Protector) WithCheckpoints(config ProtectorConfig) (*Protector, error) {
	second, err := newProtector(config, p)
	if err != nil {
		return nil, fmt.Errorf("add checkpoints: %w", err)
	}
	return second, nil
}

// ReplicateCheckpoints is ReplicateOverLink for a Protector from WithCheckpoints.
func (p *Protector) ReplicateCheckpoints(ctx context.Context, dial DialFunc, interval func() time.Duration) error {
	err := p.ReplicateOverLink(ctx, nil, dial, interval)
	if errors.Is(err, ErrSwitchedOver) {
		p.diskOwner.quiesced.Store(true)
	}
	return err
}
