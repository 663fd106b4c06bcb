package vm

import "sync"

// subscriberBacklog is the number of events buffered for a subscriber before the oldest are
// dropped.
const subscriberBacklog = 64

// eventBroadcaster delivers events to any number of subscribers without ever blocking on one. The
// zero value is ready to use.
type eventBroadcaster[Event any] struct {
	mu          sync.Mutex
	subscribers map[chan Event]struct{}
	closed      bool
}

// Subscribe returns a channel of future events and a function that cancels the subscription.
// Cancelling or Close closes the channel.
func (f *eventBroadcaster[Event]) Subscribe() (<-chan Event, func()) {
	ch := make(chan Event, subscriberBacklog)
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.closed {
		close(ch)
		return ch, func() {}
	}
	if f.subscribers == nil {
		f.subscribers = map[chan Event]struct{}{}
	}
	f.subscribers[ch] = struct{}{}
	return ch, func() {
		f.mu.Lock()
		defer f.mu.Unlock()
		if _, ok := f.subscribers[ch]; ok {
			delete(f.subscribers, ch)
			close(ch)
		}
	}
}

// Publish sends e to all subscribers and returns how many had a full backlog. Such a subscriber
// loses its oldest event, never the newest, because the final event reports how the guest exited.
func (f *eventBroadcaster[Event]) Publish(e Event) (overflowed int) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for ch := range f.subscribers {
		select {
		case ch <- e:
			continue
		default:
			overflowed++
		}
		select {
		case <-ch:
		default:
		}
		ch <- e // cannot block: only Publish sends, under the lock
	}
	return overflowed
}

// Close closes the channels of all current and future subscribers.
func (f *eventBroadcaster[Event]) Close() {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.closed = true
	for ch := range f.subscribers {
		close(ch)
	}
	f.subscribers = nil
}
