package backup

import "time"

const (
	// leap is how far a clock moves at least that was set.
	leap = time.Minute
	// trusted is how long a clock has to go evenly until it is believed.
	trusted = time.Hour
)

// even knows since when the clock of this host has gone evenly. One that was set may be wrong: a host
// without a battery has any time until its network is up. The zero value is ready.
type even struct {
	known bool
	boot  time.Time     // when the host was booted, by the clock as it was seen last
	since time.Duration // after that: the clock was set
}

// see takes in what the clock shows so long after the boot.
func (e *even) see(now time.Time, up time.Duration) {
	boot := now.Round(0).Add(-up)
	if moved := boot.Sub(e.boot).Abs(); e.known && moved > leap {
		e.since = up
	}
	e.known, e.boot = true, boot
}

// over says whether something of a time is over that ends at another one. A clock that was just set is
// believed of what began after that.
func (e *even) over(began, ends, now time.Time, up time.Duration) bool {
	return !now.Before(ends) && (up-e.since >= trusted || !began.Before(e.boot.Add(e.since)))
}
