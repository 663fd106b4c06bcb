package checkpoint

import (
	"testing"
	"time"
)

func TestHeavyGuestGivesWayOnlyToOthers(t *testing.T) {
	turns, now, budget := NewTurns(), time.Now(), Budget{Latency: 25 * time.Millisecond}
	var wild rhythm
	turns.yields(&wild, true, now) // the guest itself was light a moment ago
	for range 5 {
		wild.add(Report{Pause: 10 * time.Millisecond, Sent: 10 * time.Millisecond, Memory: 8 << 20})
	}
	apart := func(after time.Duration) time.Duration {
		wild.yields = turns.yields(&wild, true, now.Add(after))
		return wild.next(now, now, time.Second, 0, budget).Sub(now)
	}
	alone := apart(0)
	if turns.yields(&rhythm{}, true, now) {
		t.Error("a light guest gives way")
	}
	if beside, later := apart(0), apart(2*lightFor); alone > budget.Latency || beside != 20*pauseShare*time.Millisecond || later != alone {
		t.Errorf("alone %v, beside a light guest %v, when that is silent %v", alone, beside, later)
	}
}
