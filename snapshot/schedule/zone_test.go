package schedule

import (
	"os"
	"path/filepath"
	"testing"
	"time"

	"vmctl/store/needtest"
)

func TestScheduleFollowsTheHostsZone(t *testing.T) {
	needtest.Files(t, "/usr/share/zoneinfo/UTC")
	calendar, err := ParseCalendar("02:00")
	if err != nil {
		t.Fatal(err)
	}
	midnight := time.Date(2026, 1, 1, 0, 0, 0, 0, time.UTC).Local()
	t.Log("the process has the zone", midnight.Format("MST")) // package time reads TZ now, and never again
	link := filepath.Join(t.TempDir(), "localtime")
	t.Setenv("TZ", ":"+link) // the C library allows the colon

	for zone, want := range map[string]time.Duration{"Asia/Tokyo": 17 * time.Hour, "Europe/Berlin": time.Hour} {
		_ = os.Remove(link)
		err = os.Symlink("/usr/share/zoneinfo/"+zone, link)
		if err != nil {
			t.Fatal(err)
		}

		got := calendar.Next(midnight).Sub(midnight)
		if got != want {
			t.Errorf("in %s, the next run is after %v, want %v", zone, got, want)
		}
	}
}
