package mirror

import (
	"context"
	"fmt"
	"time"
)

// markApplied records that all frames up to id were applied. The receiving goroutine calls it. If
// no more input is buffered, it sends the ack itself, which is faster than waking ackLoop.
func (s *session) done(id uint64) error {
	s.applied.Store(id)
	if ahead, ok := s.stream.(interface{ Buffered() int }); ok && ahead.Buffered() == 0 {
		return s.tell(false)
	}
	s.wakeTeller()
	return nil
}

func (s *session) wakeTeller() {
	select {
	case s.wake <- struct{}{}:
	default:
	}
}

// sendAck acknowledges the applied frames. It sends nothing if they are already acknowledged,
// unless force is set.
func (s *session) tell(anyway bool) error {
	s.telling.Lock()
	defer s.telling.Unlock()
	id := s.applied.Load()
	if id <= s.told && !anyway {
		return nil
	}
	if err := s.stream.Send(KindAck, &Ack{ID: id}); err != nil {
		return fmt.Errorf("acknowledge to the owner: %w", err)
	}
	s.told = id
	return nil
}

// keepaliveInterval is how often the last ack is repeated during a slow sync, so that the owner
// does not consider the peer dead.
const repeatEvery = 200 * time.Millisecond

// ackLoop sends acks to the owner. Frames that are applied during a send share the next ack. While
// frames wait for a sync, ackLoop repeats the last ack, so that the owner applies MaxStall rather
// than AckTimeout.
func (s *session) acknowledge(ctx context.Context) error {
	repeat := time.NewTicker(repeatEvery)
	defer repeat.Stop()
	for {
		again := false
		select {
		case <-s.wake:
		case <-repeat.C:
			again = s.syncing.Load()
		case <-ctx.Done():
			return nil
		}
		if err := s.tell(again); err != nil {
			return err
		}
	}
}
