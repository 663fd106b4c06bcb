package api

import (
	"fmt"
	"testing"
	"time"
)

func TestEventsKeepTheirOrderThroughAWrongClock(t *testing.T) {
	const years = 1 << 28
	for want, seconds := range map[string][]int64{
		"a0 b0 a1 a2 b1 a3 ": {1, 3, 4, 6}, "a0 b0 a1 a2 a3 b1 ": {1, years, 3, 4}, "a0 a1 b0 a2 b1 a3 ": {1, -years, 4, 6},
	} {
		var events []Event
		for node, times := range map[string][]int64{"a": seconds, "b": {2, 5}} {
			for i, second := range times {
				events = append(events, Event{Node: node, Sequence: uint64(i), Time: Time{Time: time.Unix(second, 0)}})
			}
		}
		SortEvents(events)
		got := ""
		for _, e := range events {
			got += fmt.Sprintf("%s%d ", e.Node, e.Sequence)
		}
		if got != want {
			t.Errorf("with the times %v: %s, want %s", seconds, got, want)
		}
	}
}
