package watchdog

import (
	"context"
	"errors"
	"os"
	"syscall"
	"testing"
	"time"

	"vmctl/vm/boottime"
	"vmctl/vm/guard"
)

// The device is armed only while a guest has a lease.
func TestArmedOnlyUnderALease(t *testing.T) {
	t.Parallel()
	b := newFixture(t)
	c := b.startGuest(guard.NoLeaseDeadline)
	b.mustNotFire(500 * time.Millisecond)
	if _, opens, _ := b.device.snapshot(); opens != 0 {
		t.Fatal("armed for a guest without a lease")
	}
	b.renew(c, 300*time.Millisecond)
	b.waitArmed(true)
	b.renew(c, 1500*time.Millisecond)
	if err := c.RenewLease(t.Context(), 7, guard.NoLeaseDeadline); err != nil { // as when the witness is removed
		t.Fatal(err)
	}
	b.waitArmed(false)
	b.renew(c, 300*time.Millisecond)
	b.waitArmed(true)
	if err := c.Kill(t.Context()); err != nil {
		t.Fatal(err)
	}
	b.waitArmed(false)
	b.mustNotFire(0)
}

// A partitioned host is not reset when its guard freezes the guest, whether or not the guest is
// thawed later.
func TestIsolatedHostIsNotReset(t *testing.T) {
	t.Parallel()
	b := newFixture(t)
	c := b.startGuest(boottime.NowNS() + 2*second)
	b.waitArmed(true)
	b.renew(c, 500*time.Millisecond)
	b.waitUntil("frozen", func() bool { s, err := c.Status(t.Context()); return err == nil && s.AllThreadsStopped })
	b.mustNotFire(2500 * time.Millisecond)
	b.renew(c, 1500*time.Millisecond)
	b.mustNotFire(0)
	b.waitArmed(true)
}

// If the guard is stopped and cannot freeze the guest, the device fires before a failover may
// begin.
func TestStoppedGuardResetsTheHost(t *testing.T) {
	t.Parallel()
	longestStall := measureStalls(t)
	b := newFixture(t)
	other := b.startGuest(guard.NoLeaseDeadline)
	c := b.startGuest(boottime.NowNS() + 2*second)
	b.waitArmed(true)
	pid := b.guardPID(c)
	deadline := b.renew(c, 500*time.Millisecond)
	if err := syscall.Kill(pid, syscall.SIGSTOP); err != nil {
		t.Fatal(err)
	}
	defer syscall.Kill(pid, syscall.SIGCONT)
	var fired int64
	b.waitUntil("reset", func() bool { _, _, fired = b.device.snapshot(); return fired != 0 })
	// The daemon runs in this process and could not feed while the process was stalled.
	stall := int64(longestStall())
	if fired > deadline+int64(stopTimeout)+stall {
		t.Errorf("reset %v after the deadline, %v are allowed", time.Duration(fired-deadline), stopTimeout)
	}
	if fired < deadline-stall {
		t.Errorf("reset %v before the deadline", time.Duration(deadline-fired))
	}
	_ = other.KillQEMUDirectly()
}

// The host is not reset if the agent kills QEMU in time when the guard is unresponsive.
func TestKilledInTime(t *testing.T) {
	t.Parallel()
	b := newFixture(t)
	c := b.startGuest(boottime.NowNS() + 2*second)
	b.waitArmed(true)
	pid := b.guardPID(c)
	if err := syscall.Kill(pid, syscall.SIGSTOP); err != nil {
		t.Fatal(err)
	}
	defer syscall.Kill(pid, syscall.SIGCONT)
	if err := c.KillQEMUDirectly(); err != nil {
		t.Fatal(err)
	}
	b.waitArmed(false)
	b.mustNotFire(1500 * time.Millisecond)
}

// Killing the guard causes no reset, because the kernel kills QEMU with it.
func TestKilledGuard(t *testing.T) {
	t.Parallel()
	b := newFixture(t)
	c := b.startGuest(boottime.NowNS() + 2*second)
	b.waitArmed(true)
	if err := syscall.Kill(b.guardPID(c), syscall.SIGKILL); err != nil {
		t.Fatal(err)
	}
	b.waitArmed(false)
	b.mustNotFire(0)
}

// A daemon that is asked to exit waits for its guests and then disarms the device.
func TestShutdownWaitsForGuests(t *testing.T) {
	t.Parallel()
	b := newFixture(t)
	c := b.startGuest(boottime.NowNS() + 2*second)
	b.waitArmed(true)
	b.shutdown()
	b.agent.Close()
	b.renew(c, 1500*time.Millisecond)
	b.mustNotFire(0)
	b.waitArmed(true)
	if err := c.Kill(t.Context()); err != nil {
		t.Fatal(err)
	}
	b.waitForExit()
	if open, _, fired := b.device.snapshot(); open || fired != 0 {
		t.Errorf("left armed (%v), fired at %d", open, fired)
	}
}

func TestNoWayOut(t *testing.T) {
	t.Parallel()
	b := newFixture(t)
	b.device.configure(true, nil)
	c := b.startGuest(boottime.NowNS() + 2*second)
	b.waitArmed(true)
	if err := c.Kill(t.Context()); err != nil {
		t.Fatal(err)
	}
	b.mustNotFire(1500 * time.Millisecond)
	if s, err := b.agent.State(t.Context()); err != nil || !s.Armed || !s.NoWayOut || s.Guests != 0 {
		t.Errorf("%+v, %v", s, err)
	}
	b.device.configure(false, nil) // otherwise the daemon would never exit
}

func TestBrokenDevice(t *testing.T) {
	t.Parallel()
	b := newFixture(t)
	b.device.configure(false, errors.New("no such device"))
	c := b.startGuest(boottime.NowNS() + 2*second)
	b.waitUntil("the failure is told", func() bool {
		s, err := b.agent.State(t.Context())
		return err == nil && !s.Armed && s.Guests == 1 && s.Failure == "no such device"
	})
	b.device.configure(false, nil)
	b.renew(c, 1500*time.Millisecond)
	b.waitArmed(true)
}

// Registering a guard again, as a restarted agent does, has no effect.
func TestWatchTwice(t *testing.T) {
	t.Parallel()
	b := newFixture(t)
	c := b.startGuest(guard.NoLeaseDeadline)
	for range 3 {
		if s, err := b.agent.WatchGuard(t.Context(), c.LaunchConfig().ConfigPath); err != nil || s.Guests != 1 {
			t.Errorf("%+v, %v", s, err)
		}
	}
	if s, err := b.agent.WatchGuard(t.Context(), "/nonexistent/guard.json"); err != nil || s.Refused != "" || s.Guests != 1 {
		t.Errorf("a guard that is gone: %+v, %v", s, err)
	}
}

func TestSecondDaemonIsRefused(t *testing.T) {
	b := newFixture(t)
	if _, err := listen(b.dir + "/keeper"); !errors.Is(err, errRunning) {
		t.Errorf("%v", err)
	}
}

// Open rejects files that are not watchdog devices.
func TestOpenRejectsNonWatchdog(t *testing.T) {
	path := t.TempDir() + "/file"
	if err := os.WriteFile(path, nil, 0o600); err != nil {
		t.Fatal(err)
	}
	for _, bad := range []string{path, path + "/none", os.DevNull} {
		if d, err := OpenAndArm(bad); err == nil {
			t.Errorf("%s was accepted as a watchdog: %+v", bad, d)
		}
	}
	if s := InspectDevice(path + "/none"); s != (DeviceInfo{MinTimeout: time.Second}) {
		t.Errorf("%+v", s)
	}
}

// A guard's lease counts from the moment the guard is added, even if the guard answers no poll.
func TestLeaseCountsBeforeTheFirstPoll(t *testing.T) {
	t.Parallel()
	deadline := boottime.NowNS() + 600*second
	attached, err := guard.Attach(t.Context(), newFixture(t).startGuest(deadline).LaunchConfig().ConfigPath)
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	d := newDaemon(DaemonConfig{GuestStopTimeout: stopTimeout})
	d.addGuest(ctx, attached)
	d.tasks.Wait()
	if got := d.guests[d.serial].deadline; got != deadline {
		t.Errorf("deadline %d, want %d", got, deadline)
	}
}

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
