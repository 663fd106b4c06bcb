package localtime

import (
	"os"
	"path/filepath"
	"strings"
	"time"
)

// Zone returns the zone that a process would get if it started now.
func Zone() *time.Location {
	path, isSet := os.LookupEnv("TZ")
	if !isSet {
		path = "/etc/localtime"
	}
	path = strings.TrimPrefix(path, ":")
	if !filepath.IsAbs(path) { // the name of a zone
		return time.Local
	}

	data, _ := os.ReadFile(path)
	zone, err := time.LoadLocationFromTZData("Local", data)
	if err != nil {
		return time.Local
	}
	return zone
}

// Format returns the date and the time of day, for a message.
func Format(t time.Time) string { return t.In(Zone()).Format(time.DateTime) }

// Offsets describes a zone by its offsets from UTC in the year of now, so that two names for the same time compare equal.
func Offsets(zone *time.Location, now time.Time) string {
	offsetIn := func(month time.Month) string {
		return time.Date(now.UTC().Year(), month, 15, 0, 0, 0, 0, zone).Format("UTC-07:00")
	}

	january := offsetIn(time.January)
	july := offsetIn(time.July)
	if january == july {
		return january
	}
	return january + " (" + july + " in July)"
}
