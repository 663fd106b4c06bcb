package status

import (
	"cmp"
	"context"
	"errors"
	"iter"
	"slices"
	"sync"

	"vmctl/node/api"
	"vmctl/node/cluster"
	"vmctl/node/peerapi"
)

// Events yields the events that match filter. If filter.Follow is set, it continues with new events
// until ctx is done.
func (s *Service) Events(ctx context.Context, filter api.EventFilter) iter.Seq2[api.Event, error] {
	if filter.Peer {
		return s.peerEvents(ctx, filter)
	}
	s.Journal.Flush()
	return s.Journal.Events(ctx, filter)
}

// errStopIteration ends an event stream whose consumer has stopped reading.
var errStopIteration = errors.New("no more events are wanted")

func (s *Service) peerEvents(ctx context.Context, filter api.EventFilter) iter.Seq2[api.Event, error] {
	filter.Peer = false
	return func(yield func(api.Event, error) bool) {
		if !s.Peers.Any() {
			return
		}
		nodes := s.Peers.Reachable()
		if len(nodes) == 0 {
			yield(api.Event{}, api.Errorf(api.Unreachable, "read the events of the other node: it does not answer"))
			return
		}
		err := s.readEvents(ctx, nodes, filter, func(event api.Event) error {
			if !yield(event, nil) {
				return errStopIteration
			}
			return nil
		})
		if err != nil && !errors.Is(err, errStopIteration) {
			yield(api.Event{}, err)
		}
	}
}

// readEvents passes on the events of several nodes: sorted by time or, when following, as they arrive.
// It fails only if no node answers.
func (s *Service) readEvents(ctx context.Context, nodes []string, filter api.EventFilter, each func(api.Event) error) error {
	if len(nodes) == 1 {
		return peerapi.Client(s.Peers, nodes[0]).Events(ctx, filter, each)
	}
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	var mu sync.Mutex
	var past []api.Event
	answered := cluster.AskAll(nodes, func(node string) (string, error) {
		return node, peerapi.Client(s.Peers, node).Events(ctx, filter, func(event api.Event) error {
			mu.Lock()
			defer mu.Unlock()
			if !filter.Follow {
				past = append(past, event)
			} else if ctx.Err() == nil {
				if err := each(event); err != nil {
					cancel(err)
				}
			}
			return context.Cause(ctx)
		})
	})
	if ctx.Err() != nil || len(answered) == 0 {
		return cmp.Or(context.Cause(ctx), error(api.Errorf(api.Unreachable, "read the events of the other nodes: none answers")))
	}
	slices.SortStableFunc(past, func(a, b api.Event) int { return a.Time.Compare(b.Time.Time) })
	for _, event := range past {
		if err := each(event); err != nil {
			return err
		}
	}
	return nil
}
