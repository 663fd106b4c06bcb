package watchdog

import (
	"log/slog"
	"testing"
	"time"

	"vmctl/vm/guard"
)

const second = int64(time.Second)

func TestComputeTiming(t *testing.T) {
	for _, c := range []struct{ timeout, stop, early, late time.Duration }{
		{time.Second, 300 * time.Millisecond, 750 * time.Millisecond, 0},
		{time.Second, 50 * time.Millisecond, time.Second, 0},
		{time.Second, 2 * time.Second, 0, 0},
		{2 * time.Second, 300 * time.Millisecond, time.Second, 750 * time.Millisecond},
		{10 * time.Second, 300 * time.Millisecond, time.Second, 8750 * time.Millisecond},
	} {
		got := computeTiming(c.timeout, c.stop, 0)
		if got != (timing{int64(c.timeout), int64(c.early), int64(c.late)}) {
			t.Errorf("%v, stop %v: %+v", c.timeout, c.stop, got)
		}
		// After the last feed, the device must fire no later than the stop timeout after the
		// guest's deadline.
		if end := c.timeout - time.Duration(got.early) + margin - time.Duration(got.late); end > c.stop {
			t.Errorf("%v, stop %v: it fires %v after the deadline", c.timeout, c.stop, end)
		}
	}
}

func TestFeedDeadline(t *testing.T) {
	tm := computeTiming(time.Second, 300*time.Millisecond, 0)
	early := tm.early
	for _, c := range []struct {
		name   string
		guests map[int]guestState
		until  int64
		leased bool
	}{
		{"nobody", nil, guard.NoLeaseDeadline, false},
		{"no lease", map[int]guestState{1: {deadline: guard.NoLeaseDeadline}}, guard.NoLeaseDeadline, false},
		{"a lease", map[int]guestState{1: {deadline: 9 * second}}, 9*second - early, true},
		{
			"the earliest counts",
			map[int]guestState{1: {deadline: 9 * second}, 2: {deadline: 8 * second}, 3: {deadline: guard.NoLeaseDeadline}},
			8*second - early, true,
		},
		{"stopped", map[int]guestState{1: {deadline: 9 * second, stoppedAt: 10 * second}}, 10*second + int64(stoppedValidity), true},
		{"stopped long ago", map[int]guestState{1: {deadline: 9 * second, stoppedAt: 2 * second}}, 9*second - early, true},
		{"one stopped, one not", map[int]guestState{1: {deadline: 9 * second, stoppedAt: 10 * second}, 2: {deadline: 9 * second}}, 9*second - early, true},
	} {
		if until, leased := feedDeadline(c.guests, tm); until != c.until || leased != c.leased {
			t.Errorf("%s: %v, %v; want %v, %v", c.name, time.Duration(until), leased, time.Duration(c.until), c.leased)
		}
	}
}

func TestNextPollDelay(t *testing.T) {
	const now = 100 * second
	for _, c := range []struct {
		name string
		s    guard.Status
		want time.Duration
	}{
		{"no lease", guard.Status{Deadline: guard.NoLeaseDeadline}, 100 * time.Millisecond},
		{"a long lease", guard.Status{Deadline: now + second}, 100 * time.Millisecond},
		{"right after the deadline", guard.Status{Deadline: now + second/100}, 12 * time.Millisecond},
		{"expired, still running", guard.Status{Deadline: now - 1, Frozen: true}, 5 * time.Millisecond},
		{"stopped", guard.Status{Deadline: now - 1, Frozen: true, AllThreadsStopped: true}, 50 * time.Millisecond},
	} {
		if got := nextPollDelay(c.s, now); got != c.want {
			t.Errorf("%s: %v, want %v", c.name, got, c.want)
		}
	}
}

// TestNeverFiresWhenFrozen simulates a lease expiry step by step. The gap between the last feed
// before the freeze and the first feed after it must be shorter than the timeout.
func TestNeverFiresWhenFrozen(t *testing.T) {
	tm := computeTiming(time.Second, 300*time.Millisecond, 0)
	k := &daemon{timing: tm, device: &fakeDevice{}, guests: map[int]guestState{}}
	const deadline = 10 * second
	var last, worst int64
	for now := 7 * second; now < 14*second; {
		w := guestState{deadline: deadline}
		if now >= deadline+2*second/1000 {
			w.stoppedAt = now // the guard reported the guest stopped
		}
		k.guests[1] = w
		feeds := k.feeds
		k.updateDevice(now)
		if k.feeds > feeds {
			if last != 0 {
				worst = max(worst, now-last)
			}
			last = now
			if now > deadline-tm.early && now < deadline {
				t.Fatalf("fed %v before the deadline", time.Duration(deadline-now))
			}
		}
		// The guard is polled 2 ms after the deadline, and the timer fires 1 ms late.
		step := int64(k.nextUpdateDelay(now)) + second/1000
		if now < deadline {
			step = min(step, deadline+2*second/1000-now)
		}
		now += step
	}
	if worst == 0 || worst > tm.timeout-second/10 {
		t.Errorf("the longest keepalive gap is %v, the timeout is %v", time.Duration(worst), time.Duration(tm.timeout))
	}
}

// The device is not armed while leases are too short to feed it between renewals, even if the guest
// is frozen and thawed. Arming it would reset a healthy host.
func TestNotArmedUnderShortLeases(t *testing.T) {
	device := &fakeDevice{}
	for _, c := range []struct {
		lease int64
		opens int
	}{{second / 2, 0}, {2 * second, 1}} {
		k := newDaemon(DaemonConfig{GuestStopTimeout: 300 * time.Millisecond, Open: device.Open, Log: slog.New(slog.DiscardHandler)})
		for now := 10 * second; now < 20*second; now += second / 10 {
			w := guestState{deadline: now + c.lease}
			if now > 12*second && now < 15*second {
				w = guestState{deadline: 12 * second, stoppedAt: now}
			}
			k.guests[1] = w
			k.updateDevice(now)
		}
		if _, opens, _ := device.snapshot(); opens != c.opens {
			t.Errorf("with leases of %v: armed %d times, want %d", time.Duration(c.lease), opens, c.opens)
		}
	}
}
