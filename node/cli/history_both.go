package cli

import (
	"context"
	"slices"
	"sync"
	"time"

	"vmctl/node/api"
)

// Reader reads the events of one node, as api.Client does.
type Reader func(ctx context.Context, filter api.EventFilter, each func(api.Event) error) error

// Both reads the events of this node and of the other one as one history, by the
// times of their clocks.
type Both struct {
	Read Reader
	// Alone is told why those of the other node are missing.
	Alone func(error)
}

// againAfter is how long the other node is left alone before it is asked anew.
const againAfter = 2 * time.Second

// Events gives each event that the filter lets through, in their order.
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

// side is one node's, read up to an event.
type side struct {
	read   Reader
	filter api.EventFilter
	last   uint64 // sequence of that event
}

// readOn reads on from there.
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

// keepOn follows a node that may go away and come back, until ctx ends.
func (h *side) keepOn(ctx context.Context, each func(api.Event) error) {
	for ctx.Err() == nil {
		_ = h.readOn(ctx, true, each) // it is not there; its events of that time come later
		select {
		case <-time.After(againAfter):
		case <-ctx.Done():
		}
	}
}
