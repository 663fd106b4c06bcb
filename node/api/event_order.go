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
