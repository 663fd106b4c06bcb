package watchdog

import (
	"time"

	"vmctl/vm/guard"
)

const (
	// margin is left for the device's own clock.
	margin = 50 * time.Millisecond
	// renewal is how much of a lease may pass before a healthy node has renewed it.
	renewal = 750 * time.Millisecond
	// leastEarly is how long before a deadline feeding may stop whatever the lease lasts.
	leastEarly = time.Second
	// quietFor is how long a guest that was seen stopped counts as stopped. It may have
	// been thawed right after, under a new deadline.
	quietFor = 250 * time.Millisecond
)

// timing is what follows from a device's timeout. All in ns.
type timing struct {
	timeout, early, late int64
}

// timingOf takes the device's timeout, D, which is what a takeover allows for stopping, and the
// length of a lease, 0 if unknown. A lease shorter than ShortestLease makes the reset late:
// feeding must not stop before a healthy node has renewed.
func timingOf(timeout, stop, lease time.Duration) timing {
	wanted := timeout + margin - stop
	early := max(0, min(wanted, max(leastEarly, lease-renewal)))
	return timing{timeout: int64(timeout), early: int64(early), late: int64(max(0, wanted-early))}
}

// ShortestLease returns the shortest lease with which a device of that timeout resets the host
// before a failover. stop is what a failover allows for stopping a guest.
func ShortestLease(timeout, stop time.Duration) time.Duration {
	return max(0, timeout+margin-stop) + renewal
}

// watched is one guest as its guard told last. Times are CLOCK_BOOTTIME ns.
type watched struct {
	deadline int64
	quiet    int64 // when it was last known to be stopped; 0: it may run
}

// leased says whether the guest needs the device at all.
func (w watched) leased() bool { return w.deadline != guard.Forever }

// fedUntil is the last moment at which the guest allows feeding.
func (w watched) fedUntil(t timing) int64 {
	if !w.leased() {
		return guard.Forever
	}
	until := w.deadline - t.early
	if w.quiet != 0 {
		until = max(until, w.quiet+int64(quietFor))
	}
	return until
}

// fedUntil is the last moment at which every guest allows feeding, and whether
// there is one that needs the device.
func fedUntil(guests map[int]watched, t timing) (until int64, leased bool) {
	until = guard.Forever
	for _, w := range guests {
		until = min(until, w.fedUntil(t))
		leased = leased || w.leased()
	}
	return until, leased
}

// mayArm says whether a lease lasts long enough for the device to be fed between two
// renewals. Shorter ones would have it reset a healthy host.
func mayArm(guests map[int]watched, t timing, now int64) bool {
	for _, w := range guests {
		if w.leased() && w.deadline-t.early >= now {
			return true
		}
	}
	return false
}

// lookAgain is how long to wait before a guard is asked again.
func lookAgain(s guard.Status, now int64) time.Duration {
	switch {
	case s.Deadline == guard.Forever:
		return 100 * time.Millisecond
	case s.Stopped:
		return quietFor / 5
	case s.Deadline > now: // and right after the deadline, for the guard has acted then
		return min(100*time.Millisecond, time.Duration(s.Deadline-now)+2*time.Millisecond)
	}
	return 5 * time.Millisecond
}
