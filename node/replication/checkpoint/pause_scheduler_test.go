package checkpoint

import (
	"context"
	"sync"
	"testing"
	"time"

	"vmctl/store/bubbletest"
)

func TestPausesAreSerialized(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		pauses := NewGuestPauseSerializer(2)
		var mu sync.Mutex
		stopped, peak := 0, 0
		count := func(by int) {
			mu.Lock()
			defer mu.Unlock()
			stopped += by
			peak = max(peak, stopped)
		}
		began := time.Now()
		var guests sync.WaitGroup
		for range 8 {
			guests.Go(func() {
				release := pauses.acquire(t.Context())
				count(1)
				time.Sleep(20 * time.Millisecond)
				count(-1)
				release()
			})
		}
		guests.Wait()
		if took := time.Since(began); peak != 1 || took != 160*time.Millisecond {
			t.Errorf("%d guests were paused at once, total time %v", peak, took)
		}
	})
}

func TestHungPauseDelaysOthersOnlyBriefly(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		pauses := NewGuestPauseSerializer(2)
		hanging := pauses.acquire(t.Context())
		began := time.Now()
		pauses.acquire(t.Context())() // acquire times out, so calling the returned release function has no effect
		if waited := time.Since(began); waited != pauseSlotTimeout {
			t.Errorf("waited %v", waited)
		}
		ctx, cancel := context.WithCancel(t.Context())
		cancel()
		began = time.Now()
		pauses.acquire(ctx)()
		if time.Since(began) != 0 {
			t.Error("acquire blocked although its context was canceled")
		}
		hanging()
		pauses.acquire(t.Context())()
		if time.Since(began) != 0 {
			t.Error("the pause slot was not released")
		}
	})
}

// TestSlowdownReleasesThePauseSlot checks that other guests may pause while one guest's pause is
// extended to slow it down.
func TestSlowdownReleasesThePauseSlot(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		policy := fixedPolicy{throttle: MigrationThrottle{Slowdown: 0.5}}
		p := &Protector{config: ProtectorConfig{PauseSerializer: NewGuestPauseSerializer(2), CheckpointPolicy: policy}, resumedAt: time.Now()}
		time.Sleep(time.Second)
		slowed := capturedState{wasRunning: true, requestedAt: time.Now(), releaseSlot: p.config.PauseSerializer.acquire(t.Context())}
		var other sync.WaitGroup
		other.Go(func() {
			began := time.Now()
			defer p.config.PauseSerializer.acquire(t.Context())()
			if waited := time.Since(began); waited != 0 {
				t.Errorf("another guest's checkpoint has waited for %v", waited)
			}
			time.Sleep(time.Second)
		})
		p.extendPause(t.Context(), &slowed)
		if slowed.slowdownTime != maxSlowdownPause {
			t.Errorf("slowdown is %v, want maxSlowdownPause", slowed.slowdownTime)
		}
		slowed.releaseSlot() // second release, as at the end of a checkpoint
		began := time.Now()
		p.config.PauseSerializer.acquire(t.Context())
		if time.Since(began) == 0 {
			t.Error("the other guest's pause slot was released")
		}
		other.Wait()
	})
}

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
	withLightGuest, later := intervalAfter(0), intervalAfter(2*yieldPeriod)
	if alone > budget.Latency || withLightGuest != 20*pauseDivisor*time.Millisecond || later != alone {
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
