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
	"vmctl/store/bubbletest"
)

// TestEventsOfBothNodes checks that the two event logs are merged by time, and that the events of
// an unreachable peer are delivered exactly once when the peer returns.
func TestEventsOfBothNodes(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		began := time.Now()
		event := func(node string, sequence uint64, second int) api.Event {
			return api.Event{Node: node, Sequence: sequence, Time: api.Time{Time: began.Add(time.Duration(second) * time.Second)}}
		}
		localEvents := []api.Event{event("a", 1, 0), event("a", 2, 4)}
		peerEvents := []api.Event{event("b", 1, 1), event("b", 2, 5)}
		var mu sync.Mutex // guards the variables that change during --follow
		peerErr := errors.New("it does not answer")
		read := func(ctx context.Context, filter api.EventFilter, each func(api.Event) error) error {
			list := localEvents
			if filter.Peer {
				mu.Lock()
				readErr := peerErr
				mu.Unlock()
				if readErr != nil {
					return readErr
				}
				list = peerEvents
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
		var reportedErr error
		record := func(e api.Event) error {
			mu.Lock()
			defer mu.Unlock()
			got = append(got, fmt.Sprint(e.Node, e.Sequence))
			return nil
		}
		merger := eventMerger{read, func(err error) { reportedErr = err }}
		want := func(list ...string) {
			t.Helper()
			mu.Lock()
			defer mu.Unlock()
			if !slices.Equal(got, list) {
				t.Errorf("%q, want %q", got, list)
			}
			got = nil
		}

		if err := merger.Events(t.Context(), api.EventFilter{}, record); err != nil || reportedErr != peerErr {
			t.Errorf("got %v, reported error %v", err, reportedErr)
		}
		want("a1", "a2")

		ctx, cancel := context.WithCancel(t.Context())
		done := make(chan error)
		go func() { done <- merger.Events(ctx, api.EventFilter{Follow: true}, record) }()
		synctest.Wait()
		want("a1", "a2")
		mu.Lock()
		peerErr = nil
		mu.Unlock()
		time.Sleep(2 * peerRetryInterval)
		synctest.Wait()
		want("b1", "b2")
		cancel()
		if err := <-done; !errors.Is(err, context.Canceled) {
			t.Error(err)
		}

		if err := merger.Events(t.Context(), api.EventFilter{}, record); err != nil {
			t.Error(err)
		}
		want("a1", "b1", "a2", "b2")
	})
}
