package offsite

import (
	"slices"
	"time"
)

const (
	// recentWindow is how long every point is kept.
	recentWindow = time.Hour
	keptHours    = 24
	// maxRecent limits the points of one guest within recentWindow. An RPO of a minute makes 180.
	maxRecent = 1000
)

func isRecent(p Point, now time.Time) bool { return now.Sub(p.Received).Abs() < recentWindow }

// Expired returns the points of a guest, given in the order of their arrival, that retention does not keep. It keeps the newest,
// the recent ones, and the first of each of the latest hours and days that have any. A later point therefore never displaces an
// earlier one of its hour or day, and neither silence nor a wrong clock wears the history away.
func Expired(points []Point, days int, now time.Time) (expired []Point) {
	isFirstOf := func(i int, period time.Duration) bool {
		return i == 0 || !points[i-1].Received.Truncate(period).Equal(points[i].Received.Truncate(period))
	}
	hours := keptHours
	for i, p := range slices.Backward(points) {
		isKept := i == len(points)-1 || isRecent(p, now)
		if isFirstOf(i, time.Hour) {
			isKept, hours = isKept || hours > 0, hours-1
		}
		if isFirstOf(i, 24*time.Hour) {
			isKept, days = isKept || days > 0, days-1
		}
		if !isKept {
			expired = append(expired, p)
		}
	}
	return expired
}
