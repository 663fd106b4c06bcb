package vm

import "sync"

// subscriberBacklog is the number of events buffered for a subscriber before the oldest are
// dropped.
const Backlog = 64

// Broadcaster delivers events to any number of subscribers without ever blocking on one. The zero
// value is ready to use.
type Feed[Event any] struct {
	mu      sync.Mutex
	readers map[chan Event]struct{}
	closed  bool
}

// Subscribe returns a channel of future events and a function that cancels the subscription.
// Cancelling or Close closes the channel.
func (f *Feed[Event]) Subscribe() (<-chan Event, func()) {
	ch := make(chan Event, Backlog)
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.closed {
		close(ch)
		return ch, func() {}
	}
	if f.readers == nil {
		f.readers = map[chan Event]struct{}{}
	}
	f.readers[ch] = struct{}{}
	return ch, func() {
		f.mu.Lock()
		defer f.mu.Unlock()
		if _, ok := f.readers[ch]; ok {
			delete(f.readers, ch)
			close(ch)
		}
	}
}

// Publish sends e to all subscribers and returns how many had a full backlog. Those lose their
// oldest event, never the newest, because the final event reports how the guest exited.
func (f *Feed[Event]) Publish(e Event) (slow int) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for ch := range f.readers {
		select {
		case ch <- e:
			continue
		default:
			slow++
		}
		select {
		case <-ch:
		default:
		}
		ch <- e // cannot block: only Publish sends, under the lock
	}
	return slow
}

// Close closes the channels of all current and future subscribers.
func (f *Feed[Event]) Close() {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.closed = true
	for ch := range f.readers {
		close(ch)
	}
	f.readers = nil
}
