package checkpoint

import (
	"testing"
	"time"
)

func TestHeavyGuestYieldsOnlyToOtherGuests(t *testing.T) {
	pauses, now, budget := NewGuestPauseSerializer(2), time.Now(), OutputBufferingBudget{Latency: 25 * time.Millisecond}
	var heavy checkpointTiming
	pauses.shouldYield(&heavy, true, now) // the same guest had small checkpoints a moment ago
	for range 5 {
		heavy.add(Stats{Pause: 10 * time.Millisecond, SendTime: 10 * time.Millisecond, PageBytes: 8 << 20})
	}
	intervalAfter := func(after time.Duration) time.Duration {
		heavy.yields = pauses.shouldYield(&heavy, true, now.Add(after))
		return heavy.next(now, waitingOutput{since: now, last: now, guestIsIdle: true}, time.Second, 0, budget).Sub(now)
	}
	alone := intervalAfter(0)
	if pauses.shouldYield(&checkpointTiming{}, true, now) {
		t.Error("a light guest yields")
	}
	if withLightGuest, later := intervalAfter(0), intervalAfter(2*yieldPeriod); alone > budget.Latency || withLightGuest != 20*pauseDivisor*time.Millisecond || later != alone {
		t.Errorf("interval alone %v, with a light guest %v, after that guest went idle %v", alone, withLightGuest, later)
	}
}

func TestGuestStopsYieldingWhenItsLoadEnds(t *testing.T) {
	for name, test := range map[string]struct {
		bytes     int64 // of each postponed checkpoint
		wantHeavy bool
	}{
		"idle after a resync":                {1 << 20, false},
		"large only because it is postponed": {4 << 20, false},
		"dirties 50 MB/s":                    {25 << 20, true},
	} {
		var timing checkpointTiming
		now := time.Now()
		for range 5 {
			timing.add(Stats{Time: now, PageBytes: 1 << 30})
		}
		timing.yields = true
		for range 4 {
			now = now.Add(500 * time.Millisecond)
			timing.add(Stats{Time: now, PageBytes: test.bytes})
		}
		if timing.isHeavy() != test.wantHeavy {
			t.Errorf("%s: the guest is heavy: %t", name, timing.isHeavy())
		}
	}
}
