package availability

import (
	"cmp"
	"math"
	"slices"
	"time"

	"vmctl/node/model"
)

// Report says what a site has delivered between two times.
type Report struct {
	Since             model.Time    `json:"since"`
	Until             model.Time    `json:"until"`
	ResolutionSeconds float64       `json:"resolution_seconds"`
	Guests            []GuestReport `json:"guests"`
	Warnings          []string      `json:"warnings,omitempty"`
}

// GuestReport covers the part of a report's time in which one guest has existed.
type GuestReport struct {
	UUID    string `json:"uuid"`
	VM      string `json:"vm"` // its latest name
	Removed bool   `json:"removed,omitempty"`
	// Availability is the fraction of the time outside planned downtime in which the guest is known to have run. It is nil
	// if the guest was neither seen to run nor seen to be down.
	Availability *float64 `json:"availability"`
	Times

	OutageCount int              `json:"outage_count"`
	Outages     []Outage         `json:"outages"` // the latest maxOutages, oldest first
	Failovers   []FailoverReport `json:"failovers"`

	Backups            int        `json:"backups"`
	LastBackup         model.Time `json:"last_backup,omitzero"`
	RestoreTestsPassed int        `json:"restore_tests_passed"`
	RestoreTestsFailed int        `json:"restore_tests_failed"`

	// Slices divide the report's time into equal parts.
	Slices []Times `json:"slices,omitempty"`
}

// Times divides a guest's time. Up, planned, unplanned and unknown add up to all of it.
type Times struct {
	UpSeconds          int64 `json:"up_seconds"`
	UnprotectedSeconds int64 `json:"unprotected_seconds"` // a part of UpSeconds
	PlannedSeconds     int64 `json:"planned_seconds"`
	UnplannedSeconds   int64 `json:"unplanned_seconds"`
	UnknownSeconds     int64 `json:"unknown_seconds"`
}

// Outage is a period of unplanned downtime.
type Outage struct {
	Since   model.Time `json:"since"`
	Seconds int64      `json:"seconds"`
}

// FailoverReport is a failover or a drill of a guest that was meant to run.
type FailoverReport struct {
	Time  model.Time `json:"time"`
	From  string     `json:"from"`
	To    string     `json:"to"`
	Cause string     `json:"cause"`
	Lost  Loss       `json:"lost"`
	// LostSeconds is the time from the checkpoint to the last contact with From.
	LostSeconds float64 `json:"lost_seconds,omitempty"`
}

const (
	maxOutages = 100
	// MaxSlices limits Query.Slices.
	MaxSlices = 1000
)

// Query selects the time of a report, and the number of each guest's slices.
type Query struct {
	Since, Until time.Time
	Slices       int
}

// guestFacts are the facts about one guest.
type guestFacts struct {
	current   *Guest // nil if it no longer exists
	changes   []Change
	takeovers []Takeover
	backups   []Backup
}

// Compute reports on each guest that has existed in the time of the query, in the order of their names.
func Compute(facts Facts, query Query) Report {
	window := interval{query.Since.Unix(), max(query.Since.Unix(), query.Until.Unix())}
	report := Report{Since: timeOf(window.from), Until: timeOf(window.until), ResolutionSeconds: Resolution.Seconds(), Guests: []GuestReport{}}
	facts = withCorrectedTimes(facts)
	watches := indexWatches(facts.Watches)

	for uuid, g := range groupByGuest(facts) {
		guest := GuestReport{UUID: uuid, VM: g.name(), Removed: g.current == nil, Outages: []Outage{}, Failovers: []FailoverReport{}}
		line := timeline{watches: watches, takeovers: g.takeovers}
		periods := line.build(withoutOverlaps(watches.spansOf(g.changes)), g.created(), g.current != nil)

		guest.addPeriods(periods, window)
		if guest.Removed && guest.Times == (Times{}) {
			continue
		}
		guest.Slices = slice(periods, window, query.Slices)
		guest.addFailovers(g.takeovers, window)
		guest.addBackups(g.backups, window)
		report.Guests = append(report.Guests, guest)
	}

	slices.SortFunc(report.Guests, func(a, b GuestReport) int { return cmp.Or(cmp.Compare(a.VM, b.VM), cmp.Compare(a.UUID, b.UUID)) })
	return report
}

func timeOf(seconds int64) model.Time { return model.Time{Time: time.Unix(seconds, 0)} }

func groupByGuest(facts Facts) map[string]*guestFacts {
	all := map[string]*guestFacts{}
	of := func(uuid string) *guestFacts {
		if all[uuid] == nil {
			all[uuid] = &guestFacts{}
		}
		return all[uuid]
	}

	for _, guest := range facts.Guests {
		of(guest.UUID).current = &guest
	}
	for _, change := range facts.Changes {
		g := of(change.Guest)
		g.changes = append(g.changes, change)
	}
	for _, takeover := range facts.Takeovers {
		g := of(takeover.Guest)
		g.takeovers = append(g.takeovers, takeover)
	}
	for _, backup := range facts.Backups {
		g := of(backup.Guest)
		g.backups = append(g.backups, backup)
	}
	return all
}

func byTime(a, b Change) int {
	return cmp.Or(cmp.Compare(a.Time, b.Time), cmp.Compare(a.Epoch, b.Epoch))
}

func (g *guestFacts) name() string {
	switch {
	case g.current != nil:
		return g.current.Name
	case len(g.changes) > 0:
		return slices.MaxFunc(g.changes, byTime).Name
	}
	return ""
}

// created returns when the guest's time begins. That does not include the creation itself, which may copy disks for hours.
func (g *guestFacts) created() int64 {
	created := int64(math.MaxInt64)
	if g.current != nil {
		created = g.current.Created
	}
	if len(g.changes) == 0 {
		return created
	}

	first := slices.MinFunc(g.changes, byTime)
	if first.IsNew {
		return first.Time
	}
	return min(created, first.Created)
}

func (t *Times) add(state State, seconds int64) {
	switch state {
	case Protected:
		t.UpSeconds += seconds
	case Unprotected:
		t.UpSeconds += seconds
		t.UnprotectedSeconds += seconds
	case Planned:
		t.PlannedSeconds += seconds
	case Down:
		t.UnplannedSeconds += seconds
	default:
		t.UnknownSeconds += seconds
	}
}

func (r *GuestReport) addPeriods(periods []period, window interval) {
	for _, p := range periods {
		part := p.within(window)
		r.add(p.state, part.seconds())
		if p.state == Down && part.seconds() > 0 {
			r.Outages = append(r.Outages, Outage{Since: timeOf(part.from), Seconds: part.seconds()})
		}
	}
	r.OutageCount = len(r.Outages)
	r.Outages = r.Outages[max(0, r.OutageCount-maxOutages):]

	if r.UpSeconds+r.UnplannedSeconds > 0 {
		r.Availability = new(float64(r.UpSeconds) / float64(r.UpSeconds+r.UnplannedSeconds+r.UnknownSeconds))
	}
}

func slice(periods []period, window interval, count int) (parts []Times) {
	edge := func(i int) int64 { return window.from + window.seconds()*int64(i)/int64(count) }

	for i := range count {
		limits := interval{edge(i), edge(i + 1)}
		for len(periods) > 0 && periods[0].until <= limits.from {
			periods = periods[1:]
		}

		var times Times
		for _, p := range periods {
			if p.from >= limits.until {
				break
			}
			times.add(p.state, p.within(limits).seconds())
		}
		parts = append(parts, times)
	}
	return parts
}

func (r *GuestReport) addFailovers(takeovers []Takeover, window interval) {
	// Of those with one epoch, the one with the outcome comes first.
	slices.SortFunc(takeovers, func(a, b Takeover) int { return cmp.Or(cmp.Compare(a.Time, b.Time), cmp.Compare(b.Lost, a.Lost)) })
	takeovers = slices.CompactFunc(takeovers, func(a, b Takeover) bool { return a.Time == b.Time && a.Epoch == b.Epoch })

	for _, t := range takeovers {
		if window.contains(t.Time) {
			r.Failovers = append(r.Failovers, FailoverReport{
				Time: timeOf(t.Time), From: t.From, To: t.To, Cause: t.Cause, Lost: cmp.Or(t.Lost, LostUnknown), LostSeconds: t.LostSeconds,
			})
		}
	}
}

func (r *GuestReport) addBackups(backups []Backup, window interval) {
	slices.SortFunc(backups, func(a, b Backup) int { return cmp.Compare(a.TimeMS, b.TimeMS) })

	for _, backup := range slices.Compact(backups) {
		at := time.UnixMilli(backup.TimeMS)
		switch {
		case !window.contains(at.Unix()):
		case !backup.IsTest:
			r.Backups++
			r.LastBackup.Time = at
		case backup.HasFailed:
			r.RestoreTestsFailed++
		default:
			r.RestoreTestsPassed++
		}
	}
}
