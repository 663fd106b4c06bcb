package mirror

import (
	"context"
	"fmt"
	"time"
)

// consistentRequest is a received Consistent message that has not been committed yet.
type whole struct {
	id, turn uint64
}

// handleHold handles a Hold message.
func (s *session) hold(ctx context.Context, body []byte) error {
	var m Hold
	if err := decode(body, &m); err != nil {
		return err
	}
	if err := s.held.drained(ctx); err != nil {
		return err
	}
	s.syncing.Store(true)
	defer s.syncing.Store(false)
	return s.r.hold(s.generation, m.Keep)
}

// queueConsistent passes a Consistent message to consistentLoop, so that its flush does not delay
// writes.
func (s *session) queueWhole(ctx context.Context, body []byte) error {
	var m Whole
	if err := decode(body, &m); err != nil {
		return err
	}
	if err := s.held.drained(ctx); err != nil {
		return err
	}
	s.r.mu.Lock()
	turn := s.r.turn
	s.r.mu.Unlock()
	select {
	case s.wholes <- whole{m.ID, turn}:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// consistentLoop commits each Consistent message and replies to the owner.
func (s *session) settle(ctx context.Context) error {
	for {
		var w whole
		select {
		case w = <-s.wholes:
		case <-ctx.Done():
			return nil
		}
		settled, err := s.r.settleWhole(s.generation, w.turn)
		if err != nil {
			return err
		}
		if !settled {
			continue
		}
		if err := s.stream.Send(KindWhole, &Whole{ID: w.id}); err != nil {
			return fmt.Errorf("tell the owner that the replica is whole: %w", err)
		}
	}
}

// awaitConsistent runs on the owner. It sends Consistent and waits until the peer has durably
// marked its disks consistent and released its hold. Until then, a failover would roll back to the
// held content.
func (l *link) settleWhole(ctx context.Context) error {
	if !l.peer.Holds {
		return nil
	}
	l.r.mu.Lock()
	l.lastWhole++
	settled := make(chan struct{})
	l.settling, l.settled = l.lastWhole, settled
	l.push(frame{KindWhole, &Whole{ID: l.lastWhole}})
	l.r.mu.Unlock()
	select {
	case <-settled:
		return nil
	case <-ctx.Done():
		return fmt.Errorf("wait until the peer's disks are whole and durable: %w", context.Cause(ctx))
	}
}

// deliverConsistent handles the peer's reply, which may belong to an earlier request.
func (l *link) deliverWhole(m Whole) error {
	l.r.mu.Lock()
	defer l.r.mu.Unlock()
	if m.ID == 0 || m.ID > l.lastWhole {
		return fmt.Errorf("%w: whole at %d of %d", errMessage, m.ID, l.lastWhole)
	}
	l.heard = time.Now()
	if m.ID == l.settling {
		l.settling = 0
		close(l.settled)
	}
	return nil
}

// beginHold tells the peer that a resync starts with the next frame. keep may be set only while the
// replica is outdated, because an automatic failover never checks for a hold. r.mu must be held.
func (l *link) beginHold(keep bool) {
	if l.peer.Holds {
		l.push(frame{KindHold, &Hold{Keep: keep}})
	}
}
