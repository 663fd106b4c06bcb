package backup

import (
	"testing"
	"time"

	"vmctl/snapshot"
)

// TestExpiryWithWrongClock follows a snapshot that expires after two days. It must expire at the last
// reading of each case, and not before.
func TestExpiryWithWrongClock(t *testing.T) {
	const hour, day, years = time.Hour, 24 * time.Hour, 3000 * 24 * time.Hour
	start := testTime(0, 0)
	at := func(boot string, uptime, wall time.Duration) clockReading {
		return clockReading{boot, uptime, start.Add(wall)}
	}
	for name, readings := range map[string][]clockReading{
		"the clock is right":                {at("1", hour, 0), at("1", hour+day, day), at("1", hour+2*day, 2*day)},
		"the host is off for a night":       {at("1", hour, 0), at("2", hour, day), at("2", hour+day, 2*day)},
		"the clock leaps ahead":             {at("1", hour, 0), at("1", 2*hour, years), at("1", day, years+day), at("1", hour+2*day, years+2*day)},
		"taken while the clock was behind":  {at("1", hour, -years), at("1", 2*hour, hour), at("1", day, day), at("1", hour+2*day, 2*day)},
		"the next boot has the right clock": {at("1", hour, -years), at("2", 2*hour, 3*hour), at("2", 2*hour+2*day, 3*day)},
		"a boot begins three days ahead":    {at("1", hour, 0), at("2", time.Minute, 3*day), at("2", 2*hour, 3*hour), at("2", 2*day, 2*day+hour)},
	} {
		snap := snapshot.Record{ID: "s", Time: readings[0].Wall, Expires: readings[0].Wall.Add(2 * day)}
		ages := snapshotAges{}.advance(readings[0], nil)
		for i, now := range readings {
			if ages = ages.advance(now, []snapshot.Record{snap}); ages.hasExpired(snap) != (i == len(readings)-1) {
				t.Errorf("%s: at reading %d, expired is %t", name, i, ages.hasExpired(snap))
			}
		}
	}
}

// TestMisdatedSnapshotOutlivesRestart checks that the next agent, whose clock is right, keeps a snapshot
// that was taken while the clock was years behind.
func TestMisdatedSnapshotOutlivesRestart(t *testing.T) {
	b := newFixture(t)
	b.must(b.Snapshots.expire(t.Context()))
	for name, lifetime := range map[string]time.Duration{"month": 30 * 24 * time.Hour, "moment": time.Nanosecond} {
		b.snapshot("web", name, []byte(name), func(r *snapshot.Record) {
			r.Time = r.Time.AddDate(-8, 0, 0)
			r.Expires = r.Time.Add(lifetime)
		})
	}
	next := &SnapshotManager{Commands: b.Commands, LocalStore: b.Snapshots.LocalStore}
	b.must(next.expire(t.Context()))
	if _, list, err := next.listLocal(t.Context()); err != nil || len(list) != 1 || list[0].Name != "month" {
		t.Errorf("%d snapshots are left (%v), want only the one that lasts a month", len(list), err)
	}
}
