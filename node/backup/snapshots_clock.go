package backup

import "time"

const (
	// clockStepThreshold is the shift of the wall clock against uptime beyond which the clock
	// counts as stepped.
	leap = time.Minute
	// clockSettleTime is how long the wall clock must run without a step before it is trusted.
	trusted = time.Hour
)

// clockMonitor detects steps of the wall clock, so that a wrong clock does not expire snapshots. A
// host without an RTC battery can have any time until its network is up. The zero value is ready to
// use.
type even struct {
	known bool
	boot  time.Time     // boot time according to the latest observation
	since time.Duration // uptime at the last clock step
}

// observe records the wall clock reading at the given uptime.
func (e *even) see(now time.Time, up time.Duration) {
	boot := now.Round(0).Add(-up)
	if moved := boot.Sub(e.boot).Abs(); e.known && moved > leap {
		e.since = up
	}
	e.known, e.boot = true, boot
}

// hasExpired reports whether the period from start to expiry is over. A recently stepped clock is
// trusted only for periods that started after the step.
func (e *even) over(began, ends, now time.Time, up time.Duration) bool {
	return !now.Before(ends) && (up-e.since >= trusted || !began.Before(e.boot.Add(e.since)))
}
