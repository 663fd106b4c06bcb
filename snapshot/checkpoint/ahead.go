package checkpoint

import (
	"context"
	"errors"
	"fmt"

	"vmctl/snapshot/mirror"
)

// SwitchOverPostCopy performs the switchover of a post-copy migration. It pauses the guest and
// calls load to transfer the device state to the peer; guest memory stays on this host. The
// wasRunning argument tells load whether the peer should resume the guest. SwitchOverPostCopy then
// calls transfer, which makes the peer the owner and terminates the local QEMU. If any step fails,
// including transfer, the guest resumes on this host.
func (p *Protector) HandOverAhead(ctx context.Context, load func(ctx context.Context, devices []byte, ran bool) error, give func(context.Context) error) error {
	ahead := func(ctx context.Context) error {
		if err := p.handOverAhead(ctx, load, give); err != nil {
			return fmt.Errorf("hand the guest over ahead of its memory: %w", err)
		}
		return nil
	}
	if p.sender == nil {
		return ahead(ctx)
	}
	h := handing{ctx: ctx, ahead: ahead, done: make(chan error, 1)}
	select {
	case p.handings <- h:
		return <-h.done
	case <-ctx.Done():
		return fmt.Errorf("hand the guest over: its replica is not ready: %w", ctx.Err())
	}
}

func (p *Protector) handOverAhead(ctx context.Context, load func(context.Context, []byte, bool) error, give func(context.Context) error) error {
	var taken instant
	var err error
	if taken.Sequence, err = p.number(); err != nil {
		return err
	}
	return p.config.Machine.Exclusive(ctx, func(ctx context.Context) (err error) {
		defer func() {
			if err != nil {
				_, endErr := p.goOn(ctx, &taken)
				err = errors.Join(err, endErr)
			}
		}()
		if err := p.standStill(ctx, &taken, handBound); err != nil {
			return err
		}
		if err := p.mirrored(ctx); err != nil {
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
		if err := load(ctx, devices, taken.ran); err != nil {
			return err
		}
		return p.letGo(ctx, taken, func(ctx context.Context, _ uint64) error { return give(ctx) })
	})
}
