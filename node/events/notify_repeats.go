package events

import (
	"slices"
	"time"
)

// repeatWindow is how long repeats of an event are suppressed after the event was sent.
const repeatWindow = 30 * time.Second

type eventKey struct{ node, kind, vm string }

// repeatFilter suppresses repeated events. It is not safe for concurrent use.
type repeatFilter struct {
	seen map[eventKey]*suppression
}

type suppression struct {
	state    AlarmState
	until    time.Time // repeats of the event are suppressed until this time
	repeated int       // number of repeats suppressed so far
	first    uint64    // journal position of the first suppressed repeat
	last     Event
}

// admit reports whether e should be sent now. If so, it also returns the number of events that were
// suppressed before e.
func (r *repeatFilter) admit(e Event, now time.Time) (repeated int, ok bool) {
	key := eventKey{e.Node, e.Kind, e.VM}
	t := r.seen[key]
	if t == nil {
		t = &suppression{}
		r.seen[key] = t
	} else if t.state == e.State && now.Before(t.until) {
		if t.repeated++; t.repeated == 1 {
			t.first = e.Position
		}
		t.last = e
		return 0, false
	}
	repeated = t.repeated
	*t = suppression{state: e.State, until: now.Add(repeatWindow)}
	return repeated, true
}

// flush ends the suppression of all events, and returns the entries that have suppressed at least
// one repeat.
func (r *repeatFilter) flush() (list []suppression) {
	for _, t := range r.seen {
		if t.repeated > 0 {
			list = append(list, *t)
		}
	}
	clear(r.seen)
	sortByLastEvent(list)
	return list
}

// expire ends the suppression periods (repeatWindow) that are over. If an event was repeated during
// its period, expire returns its entry and starts a new period. Otherwise it forgets the event.
func (r *repeatFilter) expire(now time.Time) (list []suppression) {
	for key, t := range r.seen {
		switch {
		case now.Before(t.until):
		case t.repeated == 0:
			delete(r.seen, key)
		default:
			list = append(list, *t)
			*t = suppression{state: t.state, until: now.Add(repeatWindow)}
		}
	}
	sortByLastEvent(list)
	return list
}

func sortByLastEvent(list []suppression) {
	slices.SortFunc(list, func(a, b suppression) int { return a.last.Time.Compare(b.last.Time) })
}

// nextExpiry returns the earliest time at which the repeatWindow of an event ends, or the zero time
// if no event is being suppressed.
func (r *repeatFilter) nextExpiry() (next time.Time) {
	for _, t := range r.seen {
		if next.IsZero() || t.until.Before(next) {
			next = t.until
		}
	}
	return next
}

// oldestSuppressed returns the lowest journal position among the suppressed repeats that have not
// been reported yet, or 0 if there is none.
func (r *repeatFilter) oldestSuppressed() (position uint64) {
	for _, t := range r.seen {
		if t.repeated > 0 {
			position = minPosition(position, t.first)
		}
	}
	return position
}
