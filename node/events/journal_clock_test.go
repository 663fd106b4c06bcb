package events

import (
	"testing"
	"time"
)

func TestRecentEventsExcludeThoseOfAClockThatWasAhead(t *testing.T) {
	now := time.Now()
	for offset, want := range map[time.Duration]bool{-2 * time.Hour: false, -time.Minute: true, time.Minute: true, 3000 * 24 * time.Hour: false} {
		if at := now.Add(offset); isSince(at, now.Add(-time.Hour)) != want || !isSince(at, time.Time{}) {
			t.Errorf("an event at %v from now: want %t in the last hour, and in the whole log in any case", offset, want)
		}
	}
}
