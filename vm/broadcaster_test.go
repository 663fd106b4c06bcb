package vm

import "testing"

func TestBroadcasterKeepsTheLastEvent(t *testing.T) {
	var f eventBroadcaster[int]
	events, cancel := f.Subscribe()
	slow := 0
	for range subscriberBacklog {
		slow += f.Publish(0)
	}
	if slow != 0 {
		t.Errorf("a subscriber with free backlog is reported as slow")
	}
	if f.Publish(7) != 1 {
		t.Error("a subscriber with a full backlog is not reported as slow")
	}
	f.Close()
	cancel()
	last, n := 0, 0
	for last = range events {
		n++
	}
	if n != subscriberBacklog || last != 7 {
		t.Errorf("%d events, the last is %d", n, last)
	}
	late, cancel := f.Subscribe()
	defer cancel()
	if _, more := <-late; more {
		t.Error("received an event after the broadcaster was closed")
	}
}
