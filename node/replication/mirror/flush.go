package mirror

import (
	"fmt"
	"time"

	"vmctl/vm/nbd"
)

// flush makes the writes that have completed so far durable on the peer. It returns nil once QEMU may
// complete the guest's flush, under the same conditions as a write. With barrier it does not wait: the
// peer only applies no later write before the earlier ones are durable.
func (r *Replicator) flush(barrier bool) error {
	if r.opts.BeforeFlush != nil {
		r.opts.BeforeFlush()
	}

	since := time.Now()
	r.mu.Lock()
	defer r.mu.Unlock()
	r.waiting++
	defer func() { r.waiting-- }()
	for want := r.forwarded; r.flushed < want; {
		switch l := r.link; {
		case r.closed:
			return fmt.Errorf("%w: %w", errClosed, nbd.ErrCloseWithoutReply)
		case l == nil && !r.outdated:
			r.stall(since)
		case l == nil, r.outdated && l.inconsistent: // the peer syncs at the end of the resync
			return nil
		case barrier:
			r.flushed = r.forwarded
			l.sendNow(frame{KindFlush, &Flush{ID: l.expectAck(since).id, Barrier: true}})
		default:
			l.awaitFlush(want)
		}
	}
	return nil
}

// awaitFlush waits until the peer has synced the first want writes, or the link is lost. r.mu must be
// held, and is released while waiting.
func (l *link) awaitFlush(want uint64) {
	p := l.flushCovering(want)
	l.r.mu.Unlock()
	if l.r.opts.OnFlush != nil {
		l.r.opts.OnFlush()
	}
	<-p.done
	l.r.mu.Lock()
	if p.acked {
		l.r.flushed = max(l.r.flushed, p.covers)
	}
}

// flushCovering returns a flush in flight that covers the first want writes, and sends one if there is
// none. r.mu must be held, and is released while sending.
func (l *link) flushCovering(want uint64) *pendingAck {
	for _, p := range l.flushes {
		if p.covers >= want {
			return p
		}
	}

	l.lastID++
	p := &pendingAck{id: l.lastID, since: time.Now(), covers: l.r.forwarded, done: make(chan struct{})}
	l.flushes = append(l.flushes, p)
	l.sendNow(frame{KindFlush, &Flush{ID: p.id}})
	return p
}

func (r *Replicator) mayDeferFlush() bool {
	return r.opts.MayDeferFlush != nil && r.opts.MayDeferFlush()
}

// mustWriteThrough reports whether a write to the disk must be durable on the peer before it completes,
// because a flush or a FUA write of the guest would go unnoticed.
func (r *Replicator) mustWriteThrough(disk int) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.opts.Disks[disk].DropsFUA || r.requestLogs[disk] == 0
}
