package checkpoint

import (
	"context"
	"errors"
	"fmt"

	"vmctl/snapshot/mirror"
)

// HandOverAhead stops the guest, whose memory stays where it is, and has load bring the
// state of its devices to the peer. Then it calls give, which makes the peer the owner
// and ends QEMU here. When anything fails, give included, the guest goes on here. ran
// says whether the guest is to run.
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
		// All that the guest has written is there: it was told so only then.
		if p.replicator != nil && p.replicator.State().Phase != mirror.InSync {
			return mirror.ErrNotInSync
		}
		if err := load(ctx, devices, taken.ran); err != nil {
			return err
		}
		return p.letGo(ctx, taken, func(ctx context.Context, _ uint64) error { return give(ctx) })
	})
}
