package cli

import (
	"context"
	"slices"
	"sync"
	"time"

	"vmctl/node/api"
)

// eventReader reads the events of one node. api.Client.Events is an eventReader.
type Reader func(ctx context.Context, filter api.EventFilter, each func(api.Event) error) error

// eventMerger merges the event logs of this node and its peer. It orders events by the timestamps
// of each node's own clock.
type Both struct {
	Read Reader
	// OnPeerError is called with the reason if the peer's events cannot be read.
	Alone func(error)
}

// peerRetryInterval is the delay before reconnecting to the peer's event stream.
const againAfter = 2 * time.Second

// Events calls each for every event that matches the filter. Past events are sorted by time. With
// filter.Follow, new events are then delivered as they arrive, one call at a time.
func (b Both) Events(ctx context.Context, filter api.EventFilter, each func(api.Event) error) error {
	here, there := side{read: b.Read, filter: filter}, side{read: b.Read, filter: filter}
	there.filter.Peer = true
	var past []api.Event
	keep := func(event api.Event) error { past = append(past, event); return nil }
	if err := here.readOn(ctx, false, keep); err != nil {
		return err
	}
	if err := there.readOn(ctx, false, keep); err != nil {
		b.Alone(err)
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
	var other sync.WaitGroup
	defer other.Wait()
	defer cancel()
	var one sync.Mutex
	inTurn := func(event api.Event) error {
		one.Lock()
		defer one.Unlock()
		return each(event)
	}
	other.Go(func() { there.keepOn(ctx, inTurn) })
	return here.readOn(ctx, true, inTurn)
}

// eventCursor tracks how far one node's event log has been read.
type side struct {
	read   Reader
	filter api.EventFilter
	last   uint64 // sequence number of the last delivered event
}

// readNew delivers the events after the cursor and advances the cursor.
func (h *side) readOn(ctx context.Context, follow bool, each func(api.Event) error) error {
	h.filter.Follow = follow
	return h.read(ctx, h.filter, func(event api.Event) error {
		if h.last != 0 && event.Sequence <= h.last {
			return nil
		}
		h.last, h.filter.Since = event.Sequence, event.Time.Time
		return each(event)
	})
}

// followWithRetry follows a node's events until ctx is done, and reconnects whenever the stream
// ends.
func (h *side) keepOn(ctx context.Context, each func(api.Event) error) {
	for ctx.Err() == nil {
		_ = h.readOn(ctx, true, each) // the node is unreachable; the retry fetches the missed events
		select {
		case <-time.After(againAfter):
		case <-ctx.Done():
		}
	}
}
