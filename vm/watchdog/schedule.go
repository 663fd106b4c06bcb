package watchdog

import (
	"time"

	"vmctl/vm/guard"
)

const (
	// margin allows for inaccuracy of the device's clock.
	margin = 50 * time.Millisecond
	// maxRenewalDelay is how much of a lease may elapse before a healthy node has renewed it.
	maxRenewalDelay = 750 * time.Millisecond
	// minEarlyLimit applies to short leases: however short the lease, the daemon may stop feeding
	// the watchdog this long before the lease expires. With a longer lease it may stop earlier.
	minEarlyLimit = time.Second
	// stoppedValidity is how long the daemon trusts a guard's report that its guest is frozen. The
	// time is short because a lease renewal may thaw the guest right after the report.
	stoppedValidity = 250 * time.Millisecond
)

// timing holds three durations in nanoseconds:
//   - timeout is the watchdog device's timeout.
//   - early is how long before a guest's deadline feeding stops.
//   - late is how long after a failover may begin the device would reset the host, or 0.
type timing struct {
	timeout, early, late int64
}

// computeTiming computes when to stop feeding the watchdog. timeout is the device's timeout, stop
// is the time that a failover allows for stopping a guest, and lease is the lease duration, or 0 if
// unknown. Feeding never stops before a healthy node has had time to renew its lease. With a lease
// shorter than ShortestSafeLease, the reset therefore comes after a failover may have begun.
func computeTiming(timeout, stop, lease time.Duration) timing {
	wanted := timeout + margin - stop
	early := max(0, min(wanted, max(minEarlyLimit, lease-maxRenewalDelay)))
	return timing{timeout: int64(timeout), early: int64(early), late: int64(max(0, wanted-early))}
}

// ShortestSafeLease returns the shortest lease with which a watchdog device resets the host before a
// failover can begin. guestStopTimeout is how long a failover allows for stopping a guest.
func ShortestSafeLease(deviceTimeout, guestStopTimeout time.Duration) time.Duration {
	return max(0, deviceTimeout+margin-guestStopTimeout) + maxRenewalDelay
}

// guestState is a guard's last report about its guest. Times are CLOCK_BOOTTIME nanoseconds.
type guestState struct {
	deadline  int64
	stoppedAt int64 // when the guest was last seen stopped; 0 if it may be running
}

// hasLease reports whether the guest has a lease and therefore needs the watchdog device.
func (w guestState) hasLease() bool { return w.deadline != guard.NoLeaseDeadline }

// feedDeadline returns the latest time at which the watchdog may be fed, given this guest's lease.
// That is shortly before the lease expires, or later if the guest was just seen frozen.
func (w guestState) feedDeadline(t timing) int64 {
	if !w.hasLease() {
		return guard.NoLeaseDeadline
	}
	until := w.deadline - t.early
	if w.stoppedAt != 0 {
		until = max(until, w.stoppedAt+int64(stoppedValidity))
	}
	return until
}

// feedDeadline returns the latest time at which the leases of all guests allow the watchdog to be
// fed, and whether any guest has a lease.
func feedDeadline(guests map[int]guestState, t timing) (until int64, leased bool) {
	until = guard.NoLeaseDeadline
	for _, w := range guests {
		until = min(until, w.feedDeadline(t))
		leased = leased || w.hasLease()
	}
	return until, leased
}

// canArm reports whether some guest's lease has enough time left for the watchdog to be fed now. If
// leases are too short for that, an armed watchdog would reset a healthy host.
func canArm(guests map[int]guestState, t timing, now int64) bool {
	for _, w := range guests {
		if w.hasLease() && w.deadline-t.early >= now {
			return true
		}
	}
	return false
}

// nextPollDelay returns how long to wait before polling a guard again.
func nextPollDelay(s guard.Status, now int64) time.Duration {
	switch {
	case s.Deadline == guard.NoLeaseDeadline:
		return 100 * time.Millisecond
	case s.AllThreadsStopped:
		return stoppedValidity / 5
	case s.Deadline > now: // also poll right after the deadline, when the guard has frozen the guest
		return min(100*time.Millisecond, time.Duration(s.Deadline-now)+2*time.Millisecond)
	}
	return 5 * time.Millisecond
}
