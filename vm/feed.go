package vm

import "sync"

// Backlog is how many events wait for a slow reader before it misses some.
const Backlog = 64

// Feed hands events to any number of readers and never waits for one. The zero value is ready.
type Feed[Event any] struct {
	mu      sync.Mutex
	readers map[chan Event]struct{}
	closed  bool
}

// Subscribe gives a channel that is closed after the last event, or by cancel.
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

// Publish reports how many readers were too slow. They lose their oldest
// event, never the newest: the last one says how the guest ended.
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
		ch <- e // there is room: only Publish writes, under the lock
	}
	return slow
}

// Close ends it for all readers.
func (f *Feed[Event]) Close() {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.closed = true
	for ch := range f.readers {
		close(ch)
	}
	f.readers = nil
}
