package localtime

import (
	"testing"
	"time"
	_ "time/tzdata"
)

func TestOffsets(t *testing.T) {
	now := time.Date(2026, time.February, 1, 0, 0, 0, 0, time.UTC)
	for name, want := range map[string]string{
		"UTC":           "UTC+00:00",
		"Asia/Kolkata":  "UTC+05:30",
		"Europe/London": "UTC+00:00 (UTC+01:00 in July)",
		"Europe/Lisbon": "UTC+00:00 (UTC+01:00 in July)",
	} {
		zone, err := time.LoadLocation(name)
		if err != nil {
			t.Fatal(err)
		}
		if got := Offsets(zone, now); got != want {
			t.Errorf("%s has %q, want %q", name, got, want)
		}
	}
}
