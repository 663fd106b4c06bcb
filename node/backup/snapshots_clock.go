package backup

import "time"

const (
	// clockStepThreshold is how far the wall clock must jump, relative to the host's uptime, to
	// count as stepped.
	clockStepThreshold = time.Minute
	// clockSettleTime is how long the wall clock must run without a step before it is trusted.
	clockSettleTime = time.Hour
)

// clockMonitor detects steps of the wall clock, so that a wrong clock does not expire snapshots. A
// host without an RTC battery can have any time until its network is up. The zero value is ready to
// use.
type clockMonitor struct {
	known     bool
	boot      time.Time     // boot time according to the latest observation
	steppedAt time.Duration // uptime at the last clock step
}

// observe records the wall clock reading at the given uptime.
func (m *clockMonitor) observe(now time.Time, uptime time.Duration) {
	boot := now.Round(0).Add(-uptime)
	if shift := boot.Sub(m.boot).Abs(); m.known && shift > clockStepThreshold {
		m.steppedAt = uptime
	}
	m.known, m.boot = true, boot
}

// hasExpired reports whether a snapshot that was taken at start has reached its expiry. A wall
// clock that jumped recently may be wrong, so until clockSettleTime has passed, only snapshots
// taken after the jump can expire.
func (m *clockMonitor) hasExpired(start, expiry, now time.Time, uptime time.Duration) bool {
	return !now.Before(expiry) && (uptime-m.steppedAt >= clockSettleTime || !start.Before(m.boot.Add(m.steppedAt)))
}
