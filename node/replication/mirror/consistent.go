package mirror

import (
	"context"
	"fmt"
	"time"
)

// consistentRequest is a received end-of-resync message whose flush and reply are still pending.
type consistentRequest struct {
	id, holdCount uint64
}

// handleHold handles the message with which the owner starts a resync.
func (s *session) handleHold(ctx context.Context, body []byte) error {
	var m ResyncBegin
	if err := decode(body, &m); err != nil {
		return err
	}
	if err := s.backlog.waitDrained(ctx); err != nil {
		return err
	}
	s.syncing.Add(1)
	defer s.syncing.Add(-1)
	return s.r.beginHold(s.streamID, m)
}

// queueConsistent passes the owner's end-of-resync message to consistentLoop, so that the flush it
// requires does not delay writes.
func (s *session) queueConsistent(ctx context.Context, body []byte) error {
	var m ResyncEnd
	if err := decode(body, &m); err != nil {
		return err
	}
	if err := s.backlog.waitDrained(ctx); err != nil {
		return err
	}
	s.r.mu.Lock()
	holdCount := s.r.holdCount
	s.r.mu.Unlock()
	select {
	case s.consistentRequests <- consistentRequest{m.ID, holdCount}:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// consistentLoop handles each end-of-resync message: it durably marks the replica consistent and
// replies to the owner.
func (s *session) consistentLoop(ctx context.Context) error {
	for {
		var w consistentRequest
		select {
		case w = <-s.consistentRequests:
		case <-ctx.Done():
			return nil
		}
		committed, err := s.r.commitConsistent(s.streamID, w.holdCount)
		if err != nil {
			return err
		}
		if !committed {
			continue
		}
		if err := s.stream.Send(KindResyncEnd, &ResyncEnd{ID: w.id}); err != nil {
			return fmt.Errorf("tell the owner that the replica is consistent: %w", err)
		}
	}
}

// awaitConsistent runs on the owner and sends the end-of-resync message. It waits until the peer
// has durably marked its disks consistent and discarded their preserved content from before the
// resync. Until then, a failover would roll back to that content.
func (l *link) awaitConsistent(ctx context.Context) error {
	l.r.mu.Lock()
	l.lastConsistentID++
	l.inconsistent = false
	replied := make(chan struct{})
	l.awaitedConsistentID, l.consistentAck = l.lastConsistentID, replied
	l.push(frame{KindResyncEnd, &ResyncEnd{ID: l.lastConsistentID}})
	l.r.mu.Unlock()
	select {
	case <-replied:
		return nil
	case <-ctx.Done():
		return fmt.Errorf("wait until the replica's disks are consistent and durable: %w", context.Cause(ctx))
	}
}

// deliverConsistent handles the peer's reply to an end-of-resync message. The reply may belong to
// an earlier message than the one being waited for.
func (l *link) deliverConsistent(m ResyncEnd) error {
	l.r.mu.Lock()
	defer l.r.mu.Unlock()
	if m.ID == 0 || m.ID > l.lastConsistentID {
		return fmt.Errorf("%w: reply to consistency request %d, but %d was sent last", errMessage, m.ID, l.lastConsistentID)
	}
	l.lastHeard = time.Now()
	if m.ID == l.awaitedConsistentID {
		l.awaitedConsistentID = 0
		close(l.consistentAck)
	}
	return nil
}

// beginHold tells the peer that a resync starts with the next frame. Set begin.Preserve only while the replica is
// outdated or the guest does not run, because a failover restores the preserved content. r.mu must be held.
func (l *link) beginHold(begin ResyncBegin) {
	l.inconsistent = true
	l.push(frame{KindResyncBegin, &begin})
}
