package metrics

import (
	"slices"
	"time"
)

// diskHistory is a file system's usage over the last week, sampled every ten minutes.
type diskHistory []diskSample

type diskSample struct {
	at   time.Time
	used float64
}

const (
	diskSampleInterval = 10 * time.Minute
	week               = 7 * 24 * time.Hour
)

// add records the used fraction unless the last sample is too recent, and reports whether it did.
func (g *diskHistory) add(now time.Time, used float64) (added bool) {
	if n := len(*g); n > 0 {
		last := (*g)[n-1].at
		if now.Before(last) { // the clock was set back
			*g = nil
		} else if now.Sub(last) < diskSampleInterval-time.Minute/2 {
			return false
		}
	}
	*g = append(*g, diskSample{now, used})
	for now.Sub((*g)[0].at) > week+2*diskSampleInterval {
		*g = (*g)[1:]
	}
	return true
}

// at returns the used fraction at a given time, if there is a sample near that time.
func (g diskHistory) at(then time.Time) (float64, bool) {
	const tolerance = diskSampleInterval * 2 / 3
	i, _ := slices.BinarySearchFunc(g, then.Add(-tolerance), func(f diskSample, t time.Time) int { return f.at.Compare(t) })
	if i == len(g) || g[i].at.Sub(then) > tolerance {
		return 0, false
	}
	return g[i].used, true
}

// growthWindows are the periods over which a file system's growth rate is measured. A forecast
// reaches at most forecastHorizon times as far ahead as the period that it is based on.
var growthWindows = []time.Duration{time.Hour, 6 * time.Hour, 24 * time.Hour, week}

const forecastHorizon = 2

// forecast is the time left until a file system is full, if its usage keeps growing as it did
// during the most recent period of length window.
type forecast struct {
	left, window time.Duration
	steady       bool // steady growth was found; otherwise the other fields are zero
}

// forecast predicts when the file system will be full. It extrapolates the growth over each period
// in growthWindows and returns the earliest result. A period counts only if usage grew in each of
// its four quarters, so that a new guest or a one-off copy is not taken for a trend.
func (g diskHistory) forecast(now time.Time) (f forecast) {
	for _, span := range growthWindows {
		var used [5]float64
		steady := true
		for i := range used {
			var known bool
			used[i], known = g.at(now.Add(-span + time.Duration(i)*span/4))
			steady = steady && known
		}
		grown := used[4] - used[0]
		for i := range 4 {
			steady = steady && used[i+1]-used[i] >= grown/8
		}
		if !steady || grown <= 0 {
			continue
		}
		if until := time.Duration(min((1-used[4])/grown, 2*forecastHorizon) * float64(span)); until <= forecastHorizon*span && (!f.steady || until < f.left) {
			f = forecast{until, span, true}
		}
	}
	return f
}
