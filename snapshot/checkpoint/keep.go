package checkpoint

import (
	"context"
	"fmt"
	"time"
)

// returnBound is how long a guest's writes may wait for QEMU to find the socket of
// an agent that has just started: it tries after 1, 2, 4 and 8 s. An agent that was
// away for less than the first pause must not miss it, so it waits for all of that,
// and for what comes then: to connect, and to send the write again.
const (
	returnBound = firstTry + 250*time.Millisecond
	firstTry    = time.Second
	returnLook  = 20 * time.Millisecond
)

// KeepMirror goes on with the mirrors of an earlier process, whose dirty map was
// loaded: nothing is made anew, and nothing went past them. An error means that
// this cannot be said, and StartMirror is due. The replica must be outdated durably:
// what QEMU has held back goes on at once, recorded, and waits for no link.
//
// QEMU holds a write back whose mirror is away, and sends it again to whoever
// serves the socket next. If that takes longer than it waits the job fails,
// and stays so, which Check sees. A disk whose mirror has not connected yet is good
// if no write of it is under way: the next one connects.
func (p *Protector) KeepMirror(ctx context.Context) error {
	if p.replicator == nil {
		return nil
	}
	p.replicator.NoteOutdated()
	for began := time.Now(); ; {
		loaded, missing := p.replicator.Loaded()
		if !loaded {
			return fmt.Errorf("keep the disk mirrors: it is not known what the guest wrote in the meantime")
		}
		waiting, err := p.config.Mirror.Waiting(ctx, missing)
		if err != nil {
			return fmt.Errorf("keep the disks' mirrors: %w", err)
		}
		if waiting == "" {
			return p.remirror(ctx, true)
		}
		if time.Since(began) > returnBound {
			return fmt.Errorf("keep the disks' mirrors: a write to disk %s waits for QEMU to come back", waiting)
		}
		select {
		case <-time.After(returnLook):
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}
