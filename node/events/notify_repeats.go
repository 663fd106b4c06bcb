package events

import (
	"slices"
	"time"
)

// repeatWindow is how long repeats of an event are suppressed after the event was sent.
const window = 30 * time.Second

type eventKey struct{ node, kind, vm string }

// repeatFilter suppresses repeated events. It is not safe for concurrent use.
type repeats struct {
	seen map[eventKey]*told
}

type told struct {
	state    State
	until    time.Time // end of the suppression window
	repeated int       // events suppressed in this window
	first    uint64    // position of the first suppressed event
	last     Event
}

// admit reports whether e should be sent now. If so, it also returns the number of events that were
// suppressed before e.
func (r *repeats) fresh(e Event, now time.Time) (repeated int, ok bool) {
	key := eventKey{e.Node, e.Kind, e.VM}
	t := r.seen[key]
	if t == nil {
		t = &told{}
		r.seen[key] = t
	} else if t.state == e.State && now.Before(t.until) {
		if t.repeated++; t.repeated == 1 {
			t.first = e.Position
		}
		t.last = e
		return 0, false
	}
	repeated = t.repeated
	*t = told{state: e.State, until: now.Add(window)}
	return repeated, true
}

// flush closes all windows and returns those with suppressed events.
func (r *repeats) end() (list []told) {
	for _, t := range r.seen {
		if t.repeated > 0 {
			list = append(list, *t)
		}
	}
	clear(r.seen)
	sortTold(list)
	return list
}

// expire returns the expired windows that have suppressed events, and restarts them. It deletes the
// other expired windows.
func (r *repeats) due(now time.Time) (list []told) {
	for key, t := range r.seen {
		switch {
		case now.Before(t.until):
		case t.repeated == 0:
			delete(r.seen, key)
		default:
			list = append(list, *t)
			*t = told{state: t.state, until: now.Add(window)}
		}
	}
	sortTold(list)
	return list
}

func sortTold(list []told) {
	slices.SortFunc(list, func(a, b told) int { return a.last.Time.Compare(b.last.Time) })
}

// nextExpiry returns the time at which the first window expires, or the zero time if there is no
// window.
func (r *repeats) next() (next time.Time) {
	for _, t := range r.seen {
		if next.IsZero() || t.until.Before(next) {
			next = t.until
		}
	}
	return next
}

// oldestSuppressed returns the lowest position of any event that is waiting for its window to
// expire, or 0 if there is none.
func (r *repeats) oldest() (position uint64) {
	for _, t := range r.seen {
		if t.repeated > 0 {
			position = earlier(position, t.first)
		}
	}
	return position
}
