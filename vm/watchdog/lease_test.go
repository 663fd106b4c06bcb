package watchdog

import (
	"testing"
	"time"

	"vmctl/vm/boottime"
	"vmctl/vm/guard"
)

func TestShortestLease(t *testing.T) {
	const stop = 300 * time.Millisecond
	for _, c := range []struct {
		identity, declared string
		lease              time.Duration
	}{
		{"Software Watchdog", "1", 1500 * time.Millisecond},
		{"IPMI", "", 1500 * time.Millisecond},
		{IntelTCO, "0", 3500 * time.Millisecond},
		{IntelTCO, "", 3500 * time.Millisecond},
		{"wdat_wdt", "10", 10500 * time.Millisecond},
	} {
		timeout := minTimeout(c.identity, c.declared)
		if got := ShortestSafeLease(timeout, stop); got != c.lease {
			t.Errorf("%s needs a lease of %v, want %v", c.identity, got, c.lease)
		}
		if late := computeTiming(timeout, stop, c.lease).late; late != 0 {
			t.Errorf("%s resets %v late with its shortest lease", c.identity, time.Duration(late))
		}
		if timeout > time.Second && computeTiming(timeout, stop, c.lease-time.Millisecond).late == 0 {
			t.Errorf("%s resets in time with a lease below its minimum", c.identity)
		}
	}
}

// The daemon learns the timeout from the device and the lease duration from the agent.
func TestLeaseFromAgent(t *testing.T) {
	b := newFixture(t)
	b.device.mu.Lock()
	b.device.timeout = 3 * time.Second
	b.device.mu.Unlock()
	b.startGuest(boottime.NowNS() + 600*second)
	b.waitArmed(true)
	for lease, late := range map[time.Duration]float64{2 * time.Second: 1.5, 3500 * time.Millisecond: 0} {
		if s, err := b.agent.SetLeaseDuration(t.Context(), lease); err != nil || s.LateSeconds != late || s.ShortestLeaseSeconds != 3.5 {
			t.Errorf("with leases of %v: %+v, %v", lease, s, err)
		}
	}
}

// With a 3 s device and a 3.5 s lease, a guest that is frozen at its deadline causes no reset. A
// guest that keeps running resets the host before a failover.
func TestThreeSecondDevice(t *testing.T) {
	const timeout, stop, deadline = 3 * time.Second, 300 * time.Millisecond, 20 * second
	for _, freezes := range []bool{true, false} {
		k := &daemon{timing: computeTiming(timeout, stop, ShortestSafeLease(timeout, stop)), device: &fakeDevice{}, guests: map[int]guestState{}}
		reset := guard.NoLeaseDeadline
		for now := 10 * second; now < 30*second && now < reset; now += second / 1000 {
			w := guestState{deadline: min(deadline, now+3300*second/1000)}
			if freezes && now > deadline {
				w.stoppedAt = now
			}
			k.guests[1] = w
			k.updateDevice(now)
			reset = k.lastFeed + int64(timeout)
		}
		if freezes && reset < 30*second || !freezes && (reset < deadline || reset > deadline+int64(stop)) {
			t.Errorf("frozen %v: the reset is %v after the deadline", freezes, time.Duration(reset-deadline))
		}
	}
}
