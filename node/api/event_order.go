package api

import (
	"slices"
	"time"
)

// SortEvents merges the events of several nodes by time. The events of each node must be in the order of its log, which
// they keep even if its clock was set in between.
func SortEvents(events []Event) {
	type position struct {
		node     string
		sequence uint64
	}
	times, next := map[position]time.Time{}, map[string]time.Time{}
	for _, e := range slices.Backward(events) {
		if later, exists := next[e.Node]; !exists || e.Time.Before(later) {
			next[e.Node] = e.Time.Time
		}
		times[position{e.Node, e.Sequence}] = next[e.Node]
	}
	slices.SortStableFunc(events, func(a, b Event) int {
		return times[position{a.Node, a.Sequence}].Compare(times[position{b.Node, b.Sequence}])
	})
}

// EventID tells an event from all others, also from those of a former host with its node's name.
type EventID struct {
	node     string
	sequence uint64
	timeMS   int64
}

// IDOfEvent returns the ID that an event has in its node's log and in the site's history.
func IDOfEvent(e Event) EventID { return EventID{e.Node, e.Sequence, e.Time.UnixMilli()} }

// WithAuditEvents inserts, by time, those events of the site's history that a sorted list lacks.
func WithAuditEvents(sorted, audit []Event) (all []Event) {
	isListed := map[EventID]bool{}
	for _, e := range sorted {
		isListed[IDOfEvent(e)] = true
	}

	audit = slices.DeleteFunc(slices.Clone(audit), func(e Event) bool { return isListed[IDOfEvent(e)] })
	slices.SortStableFunc(audit, func(a, b Event) int { return a.Time.Compare(b.Time.Time) })

	for _, e := range sorted {
		for len(audit) > 0 && audit[0].Time.Before(e.Time.Time) {
			all = append(all, audit[0])
			audit = audit[1:]
		}
		all = append(all, e)
	}
	return append(all, audit...)
}
