package mirror

import "fmt"

// The queue defines the stream order, and only one goroutine sends at a time. Normally that is
// sendLoop. If the stream is idle, the goroutine that has a frame sends it inline, because waking
// sendLoop takes longer than sending. An inline sender sends only its own frame and leaves the
// queue to sendLoop.

// maxInlineFrames is the number of unacknowledged frames up to which the stream counts as idle. With more,
// the peer has work to do, and merging frames saves more than sending them at once.
const maxInlineFrames = 2

// sendLoop sends queued frames until the link ends.
func (l *link) sendLoop() error {
	var batch []frame
	for {
		l.r.mu.Lock()
		if l.sending {
			batch = batch[:0] // another goroutine is sending its own frame, and wakes this loop afterwards
		} else {
			batch, l.queue = l.queue, batch[:0]
			l.sending = len(batch) > 0
		}
		l.r.mu.Unlock()
		if len(batch) == 0 {
			select {
			case <-l.ctx.Done():
				return nil
			case <-l.wake:
			}
			continue
		}
		err := l.sendMerged(batch)
		l.r.mu.Lock()
		l.endSend()
		l.r.mu.Unlock()
		if err != nil {
			return err
		}
	}
}

// sendMerged sends the frames with as few system calls as the stream allows.
func (l *link) sendMerged(batch []frame) error {
	if stream, ok := l.stream.(interface{ Batch(func() error) error }); ok {
		return stream.Batch(func() error { return l.sendAll(batch) })
	}
	return l.sendAll(batch)
}

func (l *link) sendAll(batch []frame) error {
	for i, f := range batch {
		if err := l.stream.Send(f.kind, f.body); err != nil {
			return fmt.Errorf("send to the partner: %w", err)
		}
		batch[i] = frame{}
	}
	return nil
}

// endSend lets another goroutine send, and wakes sendLoop if frames are queued. r.mu must be held.
func (l *link) endSend() {
	l.sending = false
	l.sendDone.Broadcast()
	if len(l.queue) > 0 {
		l.wakeSender()
	}
}

// sendNow sends a frame from the calling goroutine if the stream is idle, and queues the frame
// otherwise. r.mu must be held, and is released while sending.
func (l *link) sendNow(f frame) {
	if l.sending || len(l.queue) > 0 || len(l.pending) > maxInlineFrames {
		l.push(f)
		return
	}
	l.sending = true
	l.r.mu.Unlock()
	err := l.sendAll([]frame{f})
	l.r.mu.Lock()
	l.endSend()
	if err != nil {
		l.abort(err)
	}
}
