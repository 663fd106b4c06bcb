package cli

import (
	"context"
	"slices"
	"sync"
	"time"

	"vmctl/node/api"
)

// eventReader reads the events of one node. api.Client.Events is an eventReader.
type eventReader func(ctx context.Context, filter api.EventFilter, each func(api.Event) error) error

// eventMerger merges the event logs of this node and its peer. It orders events by the timestamps
// of each node's own clock.
type eventMerger struct {
	Read eventReader
	// OnPeerError is called with the reason if the peer's events cannot be read.
	OnPeerError func(error)
}

// peerRetryInterval is the delay before reconnecting to the peer's event stream.
const peerRetryInterval = 2 * time.Second

// Events calls each for every event that matches the filter. Past events are sorted by time. With
// filter.Follow, new events are then delivered as they arrive, one call at a time.
func (m eventMerger) Events(ctx context.Context, filter api.EventFilter, each func(api.Event) error) error {
	local, peer := eventCursor{read: m.Read, filter: filter}, eventCursor{read: m.Read, filter: filter}
	peer.filter.Peer = true
	var past []api.Event
	collect := func(event api.Event) error { past = append(past, event); return nil }
	if err := local.readNew(ctx, false, collect); err != nil {
		return err
	}
	if err := peer.readNew(ctx, false, collect); err != nil {
		m.OnPeerError(err)
	}
	slices.SortStableFunc(past, func(x, y api.Event) int { return x.Time.Compare(y.Time.Time) })
	for _, event := range past {
		if err := each(event); err != nil {
			return err
		}
	}
	if !filter.Follow {
		return nil
	}
	ctx, cancel := context.WithCancel(ctx)
	var wg sync.WaitGroup
	defer wg.Wait()
	defer cancel()
	var mu sync.Mutex
	deliver := func(event api.Event) error {
		mu.Lock()
		defer mu.Unlock()
		return each(event)
	}
	wg.Go(func() { peer.followWithRetry(ctx, deliver) })
	return local.readNew(ctx, true, deliver)
}

// eventCursor tracks how far the event logs in one stream have been read.
type eventCursor struct {
	read   eventReader
	filter api.EventFilter
	last   map[string]api.Event // the last delivered event of each node
}

// readNew delivers the events after the cursor and advances the cursor.
func (cur *eventCursor) readNew(ctx context.Context, follow bool, each func(api.Event) error) error {
	cur.filter.Follow = follow
	if cur.last == nil {
		cur.last = map[string]api.Event{}
	}
	return cur.read(ctx, cur.filter, func(event api.Event) error {
		if last, seen := cur.last[event.Node]; seen && event.Sequence <= last.Sequence {
			return nil
		}
		cur.last[event.Node], cur.filter.Since = event, event.Time.Time
		for _, last := range cur.last { // the next read must not skip events of a node that was unreachable
			if last.Time.Before(cur.filter.Since) {
				cur.filter.Since = last.Time.Time
			}
		}
		return each(event)
	})
}

// followWithRetry follows a node's events until ctx is done, and reconnects whenever the stream
// ends.
func (cur *eventCursor) followWithRetry(ctx context.Context, each func(api.Event) error) {
	for ctx.Err() == nil {
		_ = cur.readNew(ctx, true, each) // ignore errors: the next attempt fetches the events that were missed
		select {
		case <-time.After(peerRetryInterval):
		case <-ctx.Done():
		}
	}
}
