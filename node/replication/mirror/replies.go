package mirror

import (
	"fmt"
	"time"

	"vmctl/ha/wire"
	"vmctl/node/replication/undo"
)

// receiveLoop handles the peer's messages until the stream fails.
func (l *link) receiveLoop() error {
	for {
		kind, body, err := l.stream.Receive()
		if err != nil {
			return fmt.Errorf("receive from the partner: %w", err)
		}
		if err := l.handleMessage(kind, body); err != nil {
			return err
		}
	}
}

func (l *link) handleMessage(kind wire.FrameKind, body []byte) error {
	switch kind {
	case KindAck:
		var ack Ack
		if err := decode(body, &ack); err != nil {
			return err
		}
		return l.handleAck(ack)
	case KindHashReply:
		var reply HashReply
		if err := decode(body, &reply); err != nil {
			return err
		}
		return l.deliverHashes(reply)
	case KindHoleReply:
		var reply HoleMapReply
		if err := decode(body, &reply); err != nil {
			return err
		}
		return l.deliverHoles(reply)
	case KindGenerationAccepted:
		var m DataGenerationAccepted
		if err := decode(body, &m); err != nil {
			return err
		}
		return l.deliverAccepted(m)
	case KindResyncEnd:
		var m ResyncEnd
		if err := decode(body, &m); err != nil {
			return err
		}
		return l.deliverConsistent(m)
	case KindError:
		var failure StreamFailure
		if err := decode(body, &failure); err != nil {
			return err
		}
		return fmt.Errorf("%w: %s", errPeer, failure.Text)
	}
	return fmt.Errorf("%w: kind %d from the partner", errMessage, kind)
}

// handleAck completes the writes and flushes that wait for an ack.
func (l *link) handleAck(ack Ack) error {
	callbacks, err := l.completeUpTo(ack.ID, ack.Synced)
	complete := func() {
		for _, call := range callbacks {
			call(true)
		}
	}

	server := l.r.server.Load()
	if server != nil && len(callbacks) > 1 {
		server.MergeReplies(complete)
	} else {
		complete()
	}
	return err
}

// completeUpTo completes the pending acks up to id and the flushes up to synced, and returns the callbacks
// to run without r.mu.
func (l *link) completeUpTo(id, synced uint64) (callbacks []func(bool), err error) {
	l.r.mu.Lock()
	defer l.r.mu.Unlock()
	if id > l.lastID || id < l.acked || synced > id {
		return nil, fmt.Errorf("%w: acknowledgement of frame %d, but %d was acknowledged and %d was sent last", errMessage, id, l.acked, l.lastID)
	}
	l.lastHeard = time.Now()
	if id > l.acked || synced > l.synced {
		l.acked, l.synced, l.lastProgress = id, max(synced, l.synced), l.lastHeard
	}
	for len(l.flushes) > 0 && l.flushes[0].id <= synced {
		l.flushes[0].complete(true)
		l.flushes = l.flushes[1:]
	}
	done := 0
	for ; done < len(l.pending) && l.pending[done].id <= id; done++ {
		if call := l.pending[done].complete(true); call != nil {
			callbacks = append(callbacks, call)
			l.r.waiting--
		}
		l.pending[done] = nil
	}
	l.pending = l.pending[done:]
	return callbacks, nil
}

// deliverHashes passes a hash reply to the goroutine that waits for it.
func (l *link) deliverHashes(reply HashReply) error {
	l.r.mu.Lock()
	defer l.r.mu.Unlock()
	call := l.requests[reply.ID]
	if call == nil || len(reply.Sums) != call.chunks*len(undo.ContentHash{}) {
		return fmt.Errorf("%w: %d bytes of hashes for request %d", errMessage, len(reply.Sums), reply.ID)
	}
	delete(l.requests, reply.ID)
	l.lastHeard = time.Now()
	call.sums = make([]undo.ContentHash, call.chunks)
	for i := range call.sums {
		copy(call.sums[i][:], reply.Sums[i*len(call.sums[i]):])
	}
	close(call.done)
	return nil
}

// watchTimeouts ends the link when the peer does not answer a write or request in time.
func (l *link) watchTimeouts() error {
	tick := time.NewTicker(l.r.opts.AckTimeout / 8)
	defer tick.Stop()
	before := time.Now()
	for {
		select {
		case <-l.ctx.Done():
			return nil
		case <-tick.C:
		}
		now := time.Now()
		if now.Sub(before) >= l.r.opts.AckTimeout {
			// This process was stalled, not the peer. Replies may be waiting in the socket.
			l.r.mu.Lock()
			l.lastHeard = now
			l.r.mu.Unlock()
		}
		before = now
		if err := l.checkTimeouts(now); err != nil {
			return err
		}
	}
}

// hashTimeoutFactor is the timeout for a hash request as a multiple of AckTimeout. The peer may
// have to read a cold disk, and no guest write waits for the reply.
const hashTimeoutFactor = 10

// slowPeerFactor is how long a request may wait for a peer that makes progress, as a multiple of MaxWriteStall.
const slowPeerFactor = 6

func (l *link) checkTimeouts(now time.Time) error {
	// A checkpoint's pause waits for the requests in flight, so a slow peer would freeze such a guest.
	isPatient := l.r.opts.HasCheckpoints == nil || !l.r.opts.HasCheckpoints()
	l.r.mu.Lock()
	defer l.r.mu.Unlock()
	limit, stall := l.r.opts.AckTimeout, l.r.opts.MaxWriteStall
	for _, queue := range [][]*pendingAck{l.pending, l.flushes} {
		if len(queue) == 0 {
			continue
		}
		first := queue[0].since
		if waited := now.Sub(later(first, l.lastHeard)); waited >= limit {
			return fmt.Errorf("%w: a write has been waiting for %v", ErrPeerTimeout, now.Sub(first).Round(time.Millisecond))
		}
		if waited := now.Sub(first); waited >= stall && (!isPatient || now.Sub(l.lastProgress) >= stall || waited >= slowPeerFactor*stall) {
			return fmt.Errorf("%w fast enough: a write has been waiting for %v", ErrPeerTimeout, waited.Round(time.Millisecond))
		}
	}
	for _, call := range l.requests {
		if waited := now.Sub(later(call.since, l.lastHeard)); waited >= hashTimeoutFactor*limit {
			return fmt.Errorf("%w: a hash request has been waiting for %v", ErrPeerTimeout, waited.Round(time.Millisecond))
		}
	}
	return nil
}

func later(a, b time.Time) time.Time {
	if a.After(b) {
		return a
	}
	return b
}
