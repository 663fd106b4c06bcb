package checkpoint

import (
	"context"
	"fmt"

	"vmctl/node/replication/replica"
)

// invalidateRequest asks the checkpoint loop to invalidate the replica's checkpoints.
type invalidateRequest struct {
	ctx    context.Context
	reason string
	done   chan error // capacity 1
}

// InvalidateCheckpoints tells the replica that the guest was stopped deliberately and must not be
// resumed. A checkpoint in progress is sent first. The call fails if there is no link.
func (p *Protector) InvalidateCheckpoints(ctx context.Context, reason string) error {
	ctx, cancel := context.WithTimeout(ctx, ackTimeout)
	defer cancel()
	p.mu.Lock()
	loop := p.loopDone
	p.mu.Unlock()
	if loop == nil {
		return replica.ErrLinkLost
	}
	req := invalidateRequest{ctx, reason, make(chan error, 1)}
	select {
	case p.invalidations <- req:
		return <-req.done
	case <-loop:
		return replica.ErrLinkLost
	case <-ctx.Done():
		return fmt.Errorf("invalidate the replica's checkpoints: %w", ctx.Err())
	}
}

// markLoopRunning records that the checkpoint loop is running, until the returned function is
// called.
func (p *Protector) markLoopRunning() (end func()) {
	loop := make(chan struct{})
	set := func(done chan struct{}) {
		p.mu.Lock()
		defer p.mu.Unlock()
		p.loopDone = done
	}
	set(loop)
	return func() { set(nil); close(loop) }
}
