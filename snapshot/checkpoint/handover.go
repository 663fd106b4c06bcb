package checkpoint

import (
	"context"
	"errors"
	"fmt"
	"time"

	"vmctl/snapshot/memory"
	"vmctl/snapshot/replica"
)

// ErrSwitchedOver is returned by Protect after ownership of the guest has been transferred to the
// peer.
var ErrHandedOver = errors.New("the guest was handed over to the peer")

// switchoverTimeout is the maximum pause for a switchover, including the transfer of the final
// checkpoint. After the timeout the guest resumes on this host.
const handBound = 20 * time.Second

// switchoverRequest asks the checkpoint loop to perform a switchover.
type handing struct {
	ctx  context.Context
	give func(context.Context, uint64) error
	// postCopy, if set, runs instead of a final checkpoint.
	ahead func(context.Context) error
	done  chan error // capacity 1
}

// SwitchOver pauses the guest, sends a final checkpoint to the peer, and calls transfer with the
// checkpoint's sequence number. transfer makes the peer the owner and terminates the local QEMU. If
// any step fails, including transfer, the guest resumes on this host. SwitchOver waits until ctx
// ends for a link with an in-sync replica.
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

// switchOver is the part of SwitchOver that runs in the checkpoint loop.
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

// transferOwnership calls transfer if the guest has stayed paused throughout. It first closes the
// pause at the guard, so that the guard can no longer resume the guest.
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
	p.quiesced.Store(true) // must be set before QEMU is killed
	err := give(ctx, taken.Sequence)
	p.quiesced.Store(err == nil)
	return err
}
