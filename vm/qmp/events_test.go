package qmp_test

import (
	"context"
	"encoding/json"
	"strings"
	"sync"
	"testing"

	"vmctl/vm/qmp"
	"vmctl/vm/qmp/qmptest"
)

type number struct{ N int }

// flood adds a "flood" command that emits n events before it replies.
func flood(s *qmptest.Server, n int, padding string) {
	s.Handle("flood", func(call *qmptest.Call) (any, error) {
		for i := range n {
			call.Emit("TICK", map[string]any{"n": i, "padding": padding})
		}
		return nil, nil
	})
}

// A subscriber that does not read delays no other subscriber, and is told how many events it lost.
func TestUnreadSubscriber(t *testing.T) {
	for name, test := range map[string]struct {
		events  int
		padding string
	}{
		"many":  {17_000, ""},
		"large": {90, strings.Repeat("x", 100_000)},
	} {
		t.Run(name, func(t *testing.T) {
			s := startScripted(t)
			flood(s, test.events, test.padding)
			c := dial(t, s.SocketPath())
			lazy, cancelLazy := c.Events()
			defer cancelLazy()
			keen, cancelKeen := c.Events()
			var keenSaw int
			var wait sync.WaitGroup
			wait.Go(func() {
				for e := range keen {
					if e.Name == qmp.EventsDropped { // possible on a slow machine
						keenSaw += e.Dropped
						continue
					}
					var n number
					if err := json.Unmarshal(e.Data, &n); err != nil || n.N != keenSaw {
						t.Errorf("event %d came as number %d, %v", n.N, keenSaw, err)
						return
					}
					keenSaw++
					if keenSaw == test.events {
						return
					}
				}
			})
			check(t, c.Execute(testContext(t), "flood", nil, nil))
			wait.Wait()
			cancelKeen()
			cancelKeen()
			if keenSaw != test.events {
				t.Errorf("the reading subscriber saw %d of %d events", keenSaw, test.events)
			}

			dropped, seen := 0, 0
			for seen+dropped < test.events {
				e := <-lazy
				if e.Name == qmp.EventsDropped {
					dropped += e.Dropped
					continue
				}
				var n number
				check(t, json.Unmarshal(e.Data, &n))
				if n.N != seen+dropped {
					t.Fatalf("event %d after %d seen and %d reported lost", n.N, seen, dropped)
				}
				seen++
			}
			if dropped == 0 || seen == 0 {
				t.Errorf("%d seen, %d dropped: the queue has no limit", seen, dropped)
			}
		})
	}
}

func TestWaitEvent(t *testing.T) {
	s := startScripted(t)
	flood(s, 17_000, "")
	c := dial(t, s.SocketPath())
	events, cancel := c.Events()
	ctx := testContext(t)
	s.Emit("A", nil)
	s.Emit("B", nil)
	e, err := qmp.WaitEvent(ctx, events, qmp.MatchEvent("B"))
	check(t, err)
	if e.Name != "B" || e.Data != nil {
		t.Errorf("event is %+v", e)
	}
	canceled, stop := context.WithCancel(ctx)
	stop()
	_, err = qmp.WaitEvent(canceled, events, qmp.MatchEvent("C"))
	wantError(t, err, context.Canceled)
	// WaitEvent fails instead of waiting for an event that may have been dropped.
	check(t, c.Execute(ctx, "flood", nil, nil))
	_, err = qmp.WaitEvent(ctx, events, qmp.MatchEvent("C"))
	wantError(t, err, qmp.ErrEventsDropped)
	cancel()
	_, err = qmp.WaitEvent(ctx, events, qmp.MatchEvent("C"))
	wantError(t, err, qmp.ErrClosed)
}

// Queued events stay readable after QEMU exits, but Close discards them.
func TestEventsAfterDisconnect(t *testing.T) {
	s := startScripted(t)
	c := dial(t, s.SocketPath())
	events, cancel := c.Events()
	defer cancel()
	unread, _ := c.Events()
	s.Emit("SHUTDOWN", nil)
	s.Kill()
	<-c.Done()
	if e := <-events; e.Name != "SHUTDOWN" {
		t.Errorf("event is %+v", e)
	}
	if e, open := <-events; open {
		t.Errorf("one more event: %+v", e)
	}
	late, cancelLate := c.Events()
	if e, open := <-late; open {
		t.Errorf("event after the disconnect: %+v", e)
	}
	cancelLate()
	check(t, c.Close())
	if e, open := <-unread; open {
		t.Errorf("event after Close: %+v", e)
	}
}

func TestConcurrentSubscribeAndClose(t *testing.T) {
	for range 50 {
		s := startScripted(t)
		c := dial(t, s.SocketPath())
		var wait sync.WaitGroup
		for range 4 {
			wait.Go(func() {
				ch, cancel := c.Events()
				s.Emit("A", nil)
				<-ch
				cancel()
			})
		}
		check(t, c.Close())
		wait.Wait()
	}
}
