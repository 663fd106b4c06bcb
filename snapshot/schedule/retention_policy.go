package schedule

import (
	"cmp"
	"slices"
	"time"
)

// Policy says how many snapshots are kept: the last ones, and the last one of each of
// the last hours, days, ISO weeks, months and years that have any. A snapshot can count for
// several. All is no bound.
type Policy struct {
	Last    int `json:"last,omitempty"`
	Hourly  int `json:"hourly,omitempty"`
	Daily   int `json:"daily,omitempty"`
	Weekly  int `json:"weekly,omitempty"`
	Monthly int `json:"monthly,omitempty"`
	Yearly  int `json:"yearly,omitempty"`
}

// All keeps every one.
const All = -1

// Snapshot is what has to be known of one.
type Snapshot struct {
	ID   string
	Time time.Time // in the zone whose days count
	Good bool      // it can be restored, as far as anyone knows
	Held bool      // it is not for the policy to remove
}

// Decision is about one snapshot.
type Decision struct {
	Snapshot
	Reasons []string // to keep it: last, hourly, ..., held, good; none: it can go
}

// Keep says whether the snapshot stays.
func (d Decision) Keep() bool { return len(d.Reasons) > 0 }

// Decide decides about the snapshots of one guest, and returns the newest first.
func (p Policy) Decide(snapshots []Snapshot) []Decision {
	snapshots = slices.Clone(snapshots)
	slices.SortStableFunc(snapshots, func(a, b Snapshot) int {
		return cmp.Or(b.Time.Compare(a.Time), cmp.Compare(a.ID, b.ID))
	})
	rules := p.rules()
	decisions := make([]Decision, len(snapshots))
	good := false
	for i, s := range snapshots {
		d := &decisions[i]
		d.Snapshot = s
		for r := range rules {
			if rules[r].counts(i, s.Time, i == len(snapshots)-1) {
				d.Reasons = append(d.Reasons, rules[r].name)
			}
		}
		if p == (Policy{}) {
			d.Reasons = append(d.Reasons, "no policy")
		}
		if s.Held {
			d.Reasons = append(d.Reasons, "held")
		}
		if s.Good && !good {
			good = true
			d.Reasons = append(d.Reasons, "good")
		}
	}
	return decisions
}

// rule keeps the newest snapshot of each period, while it has some left.
type rule struct {
	name   string
	left   int
	period func(number int, t time.Time) [2]int
	last   [2]int // the period that was counted last
}

func (p Policy) rules() []rule {
	none := [2]int{-1, -1}
	return []rule{
		{"last", p.Last, func(number int, _ time.Time) [2]int { return [2]int{number} }, none},
		{"hourly", p.Hourly, func(_ int, t time.Time) [2]int { return [2]int{t.Year(), t.YearDay()*24 + t.Hour()} }, none},
		{"daily", p.Daily, func(_ int, t time.Time) [2]int { return [2]int{t.Year(), t.YearDay()} }, none},
		{"weekly", p.Weekly, func(_ int, t time.Time) [2]int { year, week := t.ISOWeek(); return [2]int{year, week} }, none},
		{"monthly", p.Monthly, func(_ int, t time.Time) [2]int { return [2]int{t.Year(), int(t.Month())} }, none},
		{"yearly", p.Yearly, func(_ int, t time.Time) [2]int { return [2]int{t.Year()} }, none},
	}
}

// counts says whether the rule keeps the next snapshot. While there are few, it keeps the
// eldest of all, too, so that history begins as early as it can.
func (r *rule) counts(number int, t time.Time, eldest bool) bool {
	period := r.period(number, t)
	if r.left == 0 || period == r.last && !eldest {
		return false
	}
	r.last = period
	if r.left > 0 {
		r.left--
	}
	return true
}
