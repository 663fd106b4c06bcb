package checkpoint

import (
	"context"
	"errors"
	"fmt"
	"time"

	"vmctl/snapshot/memory"
	"vmctl/snapshot/replica"
)

// ErrHandedOver ends Protect when the guest was given to the peer.
var ErrHandedOver = errors.New("the guest was handed over to the peer")

// handBound is how long a guest may stand still to be handed over, until its
// last checkpoint has arrived; then it goes on here.
const handBound = 20 * time.Second

// handing asks the goroutine that takes checkpoints for a last one.
type handing struct {
	ctx  context.Context
	give func(context.Context, uint64) error
	// ahead, if set, is done in place of a last checkpoint.
	ahead func(context.Context) error
	done  chan error // capacity 1
}

// HandOver stops the guest, brings its last checkpoint to the peer, and calls
// give with its number, which makes the peer the owner and ends QEMU here. When
// anything fails, give included, the guest goes on here. It needs a link whose
// replica is complete, and waits for one until ctx ends.
func (p *Protector) HandOver(ctx context.Context, give func(ctx context.Context, sequence uint64) error) error {
	if p.sender == nil {
		return errors.New("hand the guest over: there are no checkpoints of it")
	}
	h := handing{ctx: ctx, give: give, done: make(chan error, 1)}
	select {
	case p.handings <- h:
		return <-h.done
	case <-ctx.Done():
		return fmt.Errorf("hand the guest over: its replica is not ready: %w", ctx.Err())
	}
}

func (p *Protector) hand(h handing) error {
	release, err := p.use(h.ctx)
	if err != nil {
		return err
	}
	defer release()
	if h.ahead != nil {
		return h.ahead(h.ctx)
	}
	return p.handOver(h.ctx, h.give)
}

// handOver is HandOver in the goroutine that takes checkpoints.
func (p *Protector) handOver(ctx context.Context, give func(context.Context, uint64) error) error {
	taken := instant{Outgoing: replica.Outgoing{Urgent: true}, copyMemory: func(ctx context.Context) (memory.Stats, error) { return p.copyStopped(ctx, burst) }}
	err := p.precopyLast(ctx)
	if err == nil {
		taken.Sequence, err = p.sender.Number()
	}
	if err != nil {
		return fmt.Errorf("hand the guest over: %w", err)
	}
	err = p.takeInstant(ctx, &taken, handBound, func(ctx context.Context) error {
		if err := p.sendRest(ctx, taken.Outgoing); err != nil {
			return err
		}
		sent, err := p.sender.Send(ctx, taken.Outgoing)
		if err != nil {
			return err
		}
		p.report(Report{Sequence: taken.Sequence, Time: taken.at, Pause: time.Since(taken.asked), Full: sent.Full, Copied: taken.memory.Pages,
			Bytes: int64(sent.Bytes) + int64(sent.Blob), Sent: sent.Duration})
		return p.letGo(ctx, taken, give)
	})
	if err != nil {
		return fmt.Errorf("hand the guest over: %w", err)
	}
	return nil
}

// letGo gives the guest away if it has stood still all the time: from here on
// the guard does not continue it any more.
func (p *Protector) letGo(ctx context.Context, taken instant, give func(context.Context, uint64) error) error {
	if taken.ran {
		ended, err := p.config.Machine.EndPause(ctx, taken.Sequence)
		if err != nil {
			return err
		}
		if ended {
			return errPauseEnded
		}
	}
	p.quiesced.Store(true) // before QEMU is killed
	err := give(ctx, taken.Sequence)
	p.quiesced.Store(err == nil)
	return err
}
