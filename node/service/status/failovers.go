package status

import (
	"context"
	"fmt"
	"iter"
	"slices"
	"sync"
	"time"

	"vmctl/node/api"
	"vmctl/node/api/health"
	"vmctl/node/cluster"
	"vmctl/node/events"
	"vmctl/node/peerapi"
	"vmctl/node/records"
)

const (
	maxFailoverEvents = 10000
	peerEventsTimeout = 2 * time.Second
)

// failoverLog keeps the events from which failovers are reconstructed, so that a poll reads only what is new in the journal.
type failoverLog struct {
	mu     sync.Mutex
	last   uint64 // the sequence number up to which the journal was read
	events []api.Event
}

func (l *failoverLog) read(journal *events.Journal, filter api.EventFilter) ([]api.Event, error) {
	l.mu.Lock()
	defer l.mu.Unlock()

	for {
		page, err := journal.EventsAfter(l.last)
		if err != nil {
			return nil, fmt.Errorf("read the event log: %w", err)
		}
		if len(page) == 0 {
			break
		}
		for _, e := range page {
			l.last = e.Sequence
			if health.IsFailoverEvent(e) {
				l.events = append(l.events, e)
			}
		}
	}
	l.events = slices.Delete(l.events, 0, max(0, len(l.events)-maxFailoverEvents))

	var list []api.Event
	guest := journal.FindGuest(filter.VM)
	for _, e := range l.events {
		if e.Sequence > filter.After && !e.Time.Before(filter.Since) && (filter.VM == "" || e.IsAbout(filter.VM, guest)) {
			list = append(list, e)
		}
	}
	return list, nil
}

func (s *Service) failoverEvents(filter api.EventFilter) iter.Seq2[api.Event, error] {
	return func(yield func(api.Event, error) bool) {
		list, err := s.failovers.read(s.Journal, filter)
		if err != nil {
			yield(api.Event{}, err)
			return
		}
		for _, e := range list {
			if !yield(e, nil) {
				return
			}
		}
	}
}

// Failovers implements api.StatusReporter.
func (s *Service) Failovers(ctx context.Context, since time.Time) ([]api.Failover, error) {
	filter := api.EventFilter{Failovers: true}
	if !since.IsZero() {
		filter.Since = since.Add(-health.Prelude)
	}
	own, err := s.failovers.read(s.Journal, filter)
	if err != nil {
		return nil, err
	}

	others := cluster.AskAll(s.Peers.Reachable(), func(node string) ([]api.Event, error) { return s.failoverEventsOf(ctx, node, filter) })
	list := health.Failovers(append(own, slices.Concat(others...)...))
	return slices.DeleteFunc(list, func(f api.Failover) bool { return f.Time.Before(since) }), nil
}

func (s *Service) failoverEventsOf(ctx context.Context, node string, filter api.EventFilter) ([]api.Event, error) {
	ctx, cancel := context.WithTimeout(ctx, peerEventsTimeout)
	defer cancel()
	peer := peerapi.Client(s.Peers, node)
	defer peer.Close()

	var list []api.Event
	err := peer.Events(ctx, filter, func(e api.Event) error {
		list = append(list, e)
		return nil
	})
	return records.WithTakeoverFacts(list), err // a host of 0.5.0 has not migrated its log
}
