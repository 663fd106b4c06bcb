package backup

import (
	"testing"
	"time"
)

// TestClockStep checks that a clock that jumps ahead for a few minutes expires nothing early.
func TestClockStep(t *testing.T) {
	boot := time.Date(2026, 12, 24, 8, 0, 0, 0, time.UTC)
	const years = 4 * 365 * 24 * time.Hour
	taken, ends := boot.Add(time.Hour), boot.Add(24*time.Hour)
	var monitor clockMonitor
	for _, step := range []struct {
		what        string
		up, ahead   time.Duration
		began, ends time.Time
		expired     bool
	}{
		{"not yet", 2 * time.Hour, 0, taken, ends, false},
		{"the clock leaps", 3 * time.Hour, years, taken, ends, false},
		{"what was taken since", 3*time.Hour + 10*time.Second, years, boot.Add(years + 3*time.Hour), boot.Add(years + 3*time.Hour + 5*time.Second), true},
		{"the clock is right again", 3*time.Hour + 10*time.Minute, 0, taken, ends, false},
		{"its time is over", 25 * time.Hour, 0, taken, ends, true},
		{"the clock is wrong for long", 26 * time.Hour, years, taken, boot.Add(27 * time.Hour), false},
		{"and nobody sets it", 28 * time.Hour, years, taken, boot.Add(years), true},
	} {
		now := boot.Add(step.up + step.ahead)
		monitor.observe(now, step.up)
		if expired := monitor.hasExpired(step.began, step.ends, now, step.up); expired != step.expired {
			t.Errorf("%s: over %t", step.what, expired)
		}
	}
	var booted clockMonitor // the clock is arbitrary until the network is up
	now := boot.Add(years)
	booted.observe(now, time.Minute)
	if booted.hasExpired(taken, ends, now, time.Minute) {
		t.Error("the snapshot expired one minute after boot")
	}
}
