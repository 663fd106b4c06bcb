package metrics

import (
	"slices"
	"time"
)

// growth is how full a file system was, each ten minutes of a week.
type growth []fullness

type fullness struct {
	at   time.Time
	used float64
}

const (
	between = 10 * time.Minute
	week    = 7 * 24 * time.Hour
)

// add notes how full it is, unless that was just noted.
func (g *growth) add(now time.Time, used float64) (added bool) {
	if n := len(*g); n > 0 {
		last := (*g)[n-1].at
		if now.Before(last) { // the clock went back
			*g = nil
		} else if now.Sub(last) < between-time.Minute/2 {
			return false
		}
	}
	*g = append(*g, fullness{now, used})
	for now.Sub((*g)[0].at) > week+2*between {
		*g = (*g)[1:]
	}
	return true
}

// at is how full it was at a time, if that is known.
func (g growth) at(then time.Time) (float64, bool) {
	const near = between * 2 / 3
	i, _ := slices.BinarySearchFunc(g, then.Add(-near), func(f fullness, t time.Time) int { return f.at.Compare(t) })
	if i == len(g) || g[i].at.Sub(then) > near {
		return 0, false
	}
	return g[i].used, true
}

// spans are the times whose pace is looked at. None says more of what comes than twice its
// own length.
var spans = []time.Duration{time.Hour, 6 * time.Hour, 24 * time.Hour, week}

const ahead = 2

// forecast says when there will be no room, if it goes on as it did for seen.
type forecast struct {
	left, seen time.Duration
	steady     bool // it did
}

// forecast looks ahead. Only what grew in every quarter of a time counts: a new guest, or a
// file that somebody copies, is no pace.
func (g growth) forecast(now time.Time) (f forecast) {
	for _, span := range spans {
		var used [5]float64
		all := true
		for i := range used {
			var known bool
			used[i], known = g.at(now.Add(-span + time.Duration(i)*span/4))
			all = all && known
		}
		grown := used[4] - used[0]
		for i := range 4 {
			all = all && used[i+1]-used[i] >= grown/8
		}
		if !all || grown <= 0 {
			continue
		}
		if until := time.Duration(min((1-used[4])/grown, 2*ahead) * float64(span)); until <= ahead*span && (!f.steady || until < f.left) {
			f = forecast{until, span, true}
		}
	}
	return f
}
