package mirror

import (
	"context"
	"fmt"
	"time"
)

// markApplied records that all frames up to id were applied. The receiving goroutine calls it. If
// no more input is buffered, it sends the ack itself, which is faster than waking ackLoop.
func (s *session) markApplied(id uint64) error {
	s.applied.Store(id)
	if s.writeThrough {
		s.syncWanted.Store(true)
		s.wakeSyncLoop()
		return nil
	}
	if buffered, ok := s.stream.(interface{ Buffered() int }); ok && buffered.Buffered() == 0 {
		return s.sendAck(false)
	}
	s.wakeAckLoop()
	return nil
}

func (s *session) wakeAckLoop() {
	select {
	case s.wake <- struct{}{}:
	default:
	}
}

// sendAck acknowledges the applied frames. It sends nothing if they are already acknowledged,
// unless force is set.
func (s *session) sendAck(force bool) error {
	s.ackMu.Lock()
	defer s.ackMu.Unlock()
	synced := s.synced.Load() // before applied, which it must not exceed
	id := s.applied.Load()
	if s.writeThrough {
		id = synced
	}
	if id <= s.lastAcked && !force {
		return nil
	}
	if err := s.stream.Send(KindAck, &Ack{ID: id, Synced: synced}); err != nil {
		return fmt.Errorf("send an acknowledgement to the owner: %w", err)
	}
	s.lastAcked = id
	return nil
}

// keepaliveInterval is how often the last ack is repeated during a slow sync, so that the owner
// does not consider the peer dead.
const keepaliveInterval = 200 * time.Millisecond

// ackLoop sends acks to the owner. Frames that are applied during a send share the next ack. While
// frames wait for a disk sync, ackLoop repeats the last ack as a keepalive. The keepalive makes the
// owner wait for up to Options.MaxWriteStall, instead of giving up after the shorter Options.AckTimeout.
func (s *session) ackLoop(ctx context.Context) error {
	repeat := time.NewTicker(keepaliveInterval)
	defer repeat.Stop()
	for {
		again := false
		select {
		case <-s.wake:
		case <-repeat.C:
			again = s.syncing.Load() > 0
		case <-ctx.Done():
			return nil
		}
		if err := s.sendAck(again); err != nil {
			return err
		}
	}
}
