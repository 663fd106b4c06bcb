package checkpoint

import (
	"context"
	"errors"
	"fmt"

	"vmctl/node/replication/mirror"
)

// SwitchOverPostCopy performs the switchover of a post-copy migration. It pauses the guest and
// calls loadOnPeer to load the device state on the peer; guest memory stays on this host.
// wasRunning tells whether the peer should resume the guest. transferOwnership then makes the peer
// the owner and terminates the local QEMU. If any step fails, including the ownership transfer, the
// guest resumes on this host.
func (p *Protector) SwitchOverPostCopy(ctx context.Context, loadOnPeer func(ctx context.Context, devices []byte, wasRunning bool) error, transferOwnership func(context.Context) error) error {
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
		return p.transferOwnership(ctx, captured, func(ctx context.Context, _ uint64) error { return transfer(ctx) })
	})
}
