package backup

import (
	"time"

	"vmctl/snapshot"
)

const (
	// clockSettleTime is how long a host runs before its clock is trusted. A host without an RTC battery
	// can have any time until its network is up.
	clockSettleTime = time.Hour
	// maxDowntime is the longest time without a running agent that is believed across a reboot. Only the
	// wall clock can measure it.
	maxDowntime = 7 * 24 * time.Hour
	// agesSaveInterval is how often snapshotAges is stored while no snapshot is added or removed.
	agesSaveInterval = time.Hour
)

// clockReading is one reading of a host's clocks.
type clockReading struct {
	Boot   string        `msgpack:"boot"`
	Uptime time.Duration `msgpack:"uptime"`
	Wall   time.Time     `msgpack:"wall"`
}

// since returns the time that has passed since an earlier reading, or 0 if that is unknown.
func (r clockReading) since(earlier clockReading) time.Duration {
	if r.Boot == earlier.Boot {
		return max(0, r.Uptime-earlier.Uptime)
	}
	if passed := r.Wall.Sub(earlier.Wall); passed > 0 && passed <= maxDowntime {
		return passed
	}
	return 0
}

// snapshotAges measures how long this node has had each snapshot that expires. Dates cannot tell that,
// because the clock may have been behind when the snapshot was taken, or may be ahead now.
type snapshotAges struct {
	At   clockReading             `msgpack:"at"`
	Ages map[string]time.Duration `msgpack:"ages"` // by snapshot ID
}

// advance returns the ages at a later reading. A node that has never measured believes the dates.
func (a snapshotAges) advance(now clockReading, list []snapshot.Record) snapshotAges {
	next, passed := snapshotAges{now, map[string]time.Duration{}}, now.since(a.At)
	for _, snap := range list {
		if snap.Expires.IsZero() {
			continue
		}
		switch age, known := a.Ages[snap.ID]; {
		case known:
			next.Ages[snap.ID] = age + passed
		case a.At.Wall.IsZero():
			next.Ages[snap.ID] = max(0, now.Wall.Sub(snap.Time))
		default:
			next.Ages[snap.ID] = max(0, min(now.Wall.Sub(snap.Time), passed))
		}
	}
	return next
}

// hasExpired reports whether both the date and the measured age say that a snapshot has expired. In the
// first hour after a boot, only snapshots from that boot expire.
func (a snapshotAges) hasExpired(snap snapshot.Record) bool {
	age, expires := a.Ages[snap.ID]
	return expires && !a.At.Wall.Before(snap.Expires) && age >= snap.Expires.Sub(snap.Time) && (a.At.Uptime >= clockSettleTime || age <= a.At.Uptime)
}
