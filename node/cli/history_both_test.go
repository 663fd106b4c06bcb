package cli

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"vmctl/node/api"
)

// TestEventsOfBothNodes checks that the two event logs are merged by time, and that the events of
// an unreachable peer are delivered exactly once when the peer returns.
func TestEventsOfBothNodes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		began := time.Now()
		event := func(node string, sequence uint64, second int) api.Event {
			return api.Event{Node: node, Sequence: sequence, Time: api.Time{Time: began.Add(time.Duration(second) * time.Second)}}
		}
		here := []api.Event{event("a", 1, 0), event("a", 2, 4)}
		there := []api.Event{event("b", 1, 1), event("b", 2, 5)}
		var mu sync.Mutex // guards the variables that change during --follow
		away := errors.New("it does not answer")
		read := func(ctx context.Context, filter api.EventFilter, each func(api.Event) error) error {
			list := here
			if filter.Peer {
				mu.Lock()
				silent := away
				mu.Unlock()
				if silent != nil {
					return silent
				}
				list = there
			}
			for _, e := range list {
				if !e.Time.Before(filter.Since) {
					if err := each(e); err != nil {
						return err
					}
				}
			}
			if filter.Follow {
				<-ctx.Done()
				return ctx.Err()
			}
			return nil
		}
		var got []string
		var alone error
		note := func(e api.Event) error {
			mu.Lock()
			defer mu.Unlock()
			got = append(got, fmt.Sprint(e.Node, e.Sequence))
			return nil
		}
		both := Both{read, func(err error) { alone = err }}
		want := func(list ...string) {
			t.Helper()
			mu.Lock()
			defer mu.Unlock()
			if !slices.Equal(got, list) {
				t.Errorf("%q, want %q", got, list)
			}
			got = nil
		}

		if err := both.Events(t.Context(), api.EventFilter{}, note); err != nil || alone != away {
			t.Errorf("%v; it is said that %v", err, alone)
		}
		want("a1", "a2")

		ctx, cancel := context.WithCancel(t.Context())
		over := make(chan error)
		go func() { over <- both.Events(ctx, api.EventFilter{Follow: true}, note) }()
		synctest.Wait()
		want("a1", "a2")
		mu.Lock()
		away = nil
		mu.Unlock()
		time.Sleep(2 * againAfter)
		synctest.Wait()
		want("b1", "b2")
		cancel()
		if err := <-over; !errors.Is(err, context.Canceled) {
			t.Error(err)
		}

		if err := both.Events(t.Context(), api.EventFilter{}, note); err != nil {
			t.Error(err)
		}
		want("a1", "b1", "a2", "b2")
	})
}
