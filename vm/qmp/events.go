package qmp

import (
	"context"
	"encoding/json"
	"fmt"
	"strings"
	"sync"
	"time"
)

// EventsDropped is the name of a synthetic event that replaces the events lost when a subscriber's
// queue overflowed. Event.Dropped holds their number. The subscriber must then query QEMU again for
// any state that it derived from events.
const EventsDropped = "VMCTL_EVENTS_DROPPED"

// Limits of a subscriber's queue. On overflow the oldest events are dropped. A mirror job with
// on-target-error=ignore can emit 40,000 events per second.
const (
	maxQueued      = 8192
	maxQueuedBytes = 4 << 20
)

// Event is an asynchronous QMP event.
type Event struct {
	Name    string
	Data    json.RawMessage // nil if the event has no data; must not be modified
	Time    time.Time       // QEMU's wall clock
	Dropped int             // number of lost events; set only for EventsDropped
}

// Events subscribes to all future events. Subscribe before sending the command whose events are
// needed. An event may arrive after the reply to a later command.
//
// The channel is closed by cancel and by Close. If the connection is lost, the channel is closed
// after all queued events have been read. cancel is idempotent and must be called unless the
// channel is read until it closes.
func (c *Client) Events() (ch <-chan Event, cancel func()) {
	s := &subscriber{ch: make(chan Event), wake: make(chan struct{}, 1), stop: make(chan struct{})}
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.err != nil {
		close(s.ch)
		return s.ch, func() {}
	}
	c.subscribers[s] = struct{}{}
	c.goroutines.Go(func() { s.pump(c.quit) })
	return s.ch, sync.OnceFunc(func() {
		c.mu.Lock()
		delete(c.subscribers, s)
		c.mu.Unlock()
		close(s.stop)
	})
}

func (c *Client) publish(e Event) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for s := range c.subscribers {
		s.add(e)
	}
}

// subscriber queues events between the reader goroutine and one consumer.
type subscriber struct {
	ch   chan Event
	wake chan struct{}
	stop chan struct{}

	mu       sync.Mutex
	queue    []Event
	bytes    int
	dropped  int
	finished bool // no more events will be added
}

func (s *subscriber) add(e Event) {
	s.mu.Lock()
	s.queue = append(s.queue, e)
	s.bytes += len(e.Data)
	for len(s.queue) > maxQueued || s.bytes > maxQueuedBytes && len(s.queue) > 1 {
		s.bytes -= len(s.queue[0].Data)
		s.queue[0] = Event{}
		s.queue = s.queue[1:]
		s.dropped++
	}
	s.mu.Unlock()
	s.signal()
}

func (s *subscriber) finish() {
	s.mu.Lock()
	s.finished = true
	s.mu.Unlock()
	s.signal()
}

func (s *subscriber) signal() {
	select {
	case s.wake <- struct{}{}:
	default:
	}
}

// drain empties the queue and returns its events, preceded by EventsDropped if any were lost.
func (s *subscriber) drain() (batch []Event, finished bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.dropped > 0 {
		batch = append(batch, Event{Name: EventsDropped, Time: s.queue[0].Time, Dropped: s.dropped})
	}
	batch = append(batch, s.queue...)
	s.queue, s.bytes, s.dropped = nil, 0, 0
	return batch, s.finished
}

// pump forwards queued events to the consumer until the subscription ends.
func (s *subscriber) pump(quit <-chan struct{}) {
	defer close(s.ch)
	for {
		batch, finished := s.drain()
		for _, e := range batch {
			select {
			case s.ch <- e:
			case <-s.stop:
				return
			case <-quit:
				return
			}
		}
		if finished {
			return
		}
		if len(batch) > 0 {
			continue
		}
		select {
		case <-s.wake:
		case <-s.stop:
			return
		case <-quit:
			return
		}
	}
}

// WaitEvent reads ch until match accepts an event. It fails with ErrClosed if the channel closes,
// and with ErrEventsDropped if events were lost, unless match accepts the EventsDropped event.
func WaitEvent(ctx context.Context, ch <-chan Event, match func(Event) bool) (Event, error) {
	for {
		select {
		case e, open := <-ch:
			switch {
			case !open:
				return Event{}, fmt.Errorf("qmp: waiting for an event: %w", ErrClosed)
			case match(e):
				return e, nil
			case e.Name == EventsDropped:
				return Event{}, fmt.Errorf("qmp: waiting for an event: %d %w", e.Dropped, ErrEventsDropped)
			}
		case <-ctx.Done():
			return Event{}, fmt.Errorf("qmp: waiting for an event: %w", ctx.Err())
		}
	}
}

// MatchEvent returns a WaitEvent predicate that matches events by name.
func MatchEvent(name string) func(Event) bool {
	return func(e Event) bool { return e.Name == name }
}

// QEMU sends events and replies in order. When a command has returned, the following methods therefore
// reflect everything that happened before its reply, and can replace a query.

func (c *Client) observe(event string) {
	switch {
	case event == "RESUME":
		c.running.Store(true)
	case event == "STOP", event == "SUSPEND", event == "SHUTDOWN", event == "GUEST_PANICKED":
		c.running.Store(false)
	case strings.HasPrefix(event, "BLOCK_JOB_"):
		c.jobEvents.Add(1)
	}
}

// IsKnownToRun reports whether QEMU has resumed the guest, and has reported no reason to stop since.
func (c *Client) IsKnownToRun() bool { return c.running.Load() }

// BlockJobEvents counts the events with which block jobs have become ready, failed or ended.
func (c *Client) BlockJobEvents() uint64 { return c.jobEvents.Load() }
