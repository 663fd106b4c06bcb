package forecast

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"
)

// Verdict says whether a site survives every single failure.
type Verdict struct {
	Protected bool
	Summary   string // one line
	// Risks holds one Lost outcome for each guest that has any, the most urgent first.
	Risks     []Outcome
	Shortages []Shortage
	// QuotesFirstRisk is set if Summary has the whole reason of Risks[0].
	QuotesFirstRisk bool
	// EtcdRisk says why the site could not protect its guests anew after a failure, although it has the hosts for that.
	EtcdRisk string
}

// Judge puts every guest through every single failure that can touch it.
func (s Site) Judge() (v Verdict) {
	var unfit map[string]bool
	v.Shortages, unfit = s.shortages()
	guests := slices.DeleteFunc(slices.Clone(s.Guests), func(g Guest) bool { return !g.hasLevel() })
	slices.SortFunc(guests, func(a, b Guest) int { return cmp.Or(cmp.Compare(a.triage(), b.triage()), cmp.Compare(a.Name, b.Name)) })
	var atRisk []Guest
	for _, g := range guests {
		t := subject{s, g, unfit[g.Name]}
		for _, f := range []Failure{{Power, g.Owner}, {Disk, g.Owner}, {Uplink, g.Owner}, {Link, g.Owner}, {Power, g.Partner}, t.voteFailure()} {
			if o := t.outcome(f); o.Lost {
				v.Risks, atRisk = append(v.Risks, o), append(atRisk, g)
				break
			}
		}
	}
	switch {
	case len(atRisk) > 0 && describeOutage(atRisk) != "":
		v.Summary = describeOutage(atRisk)
	case len(s.Hosts) < 2:
		v.Summary = "this node has no partner, so there is no failover when it dies"
	case len(guests) == 0:
		v.Summary = "no guest has protection"
	case len(atRisk) > 0:
		v.Summary = fmt.Sprintf("%d of %d protected guests have their full protection; %s", len(guests)-len(atRisk), len(guests),
			headline(v.Risks[0].Guest, v.Risks[0].Reason, v.Risks[0].brief))
	case s.etcdRisk() != "":
		v.EtcdRisk = s.etcdRisk()
		v.Summary = v.EtcdRisk
	default:
		v.Protected, v.Summary = true, describeProtection(guests)+s.lastHostsNote()
	}
	v.QuotesFirstRisk = len(v.Risks) > 0 && strings.HasSuffix(v.Summary, v.Risks[0].Sentence())

	if len(s.Hosts) >= 2 && len(guests) > 0 { // the other summaries say that nothing is protected
		v.Summary += unprotectedNote(len(s.Guests) - len(guests))
	}
	return v
}

func unprotectedNote(count int) string {
	switch count {
	case 0:
		return ""
	case 1:
		return "; 1 guest has no protection"
	}
	return fmt.Sprintf("; %d guests have no protection", count)
}

// maxHeadlineReason is the length up to which a summary quotes a reason whole.
const maxHeadlineReason = 80

// headline puts a guest's name before a reason, or before its brief form if it is long. Verdict.Risks has the whole text.
func headline(guest, reason, brief string) string {
	if len(reason) > maxHeadlineReason {
		reason = cmp.Or(brief, reason)
	}
	return Outcome{Guest: guest, Reason: reason}.Sentence()
}

// Sentence returns the reason of a Lost outcome with the guest's name as its subject.
func (o Outcome) Sentence() string { return o.Guest + strings.TrimPrefix(o.Reason, "it") }

// triage orders the guests so that no outage hides behind a mere risk, and no risk behind a setting. Lower is more urgent.
func (g Guest) triage() int {
	return slices.Index([]bool{g.Promotion != nil && g.OwnerSilent, g.Frozen, g.Down != "" && g.Run, g.Run && !g.IsLeft, !g.Run, true}, true)
}

// describeOutage describes the guests that wait for an operator or for a lease, or returns "". atRisk is sorted by triage.
func describeOutage(atRisk []Guest) string {
	first := atRisk[0]
	frozen := len(slices.DeleteFunc(slices.Clone(atRisk), func(g Guest) bool { return !g.Frozen }))
	switch p := first.Promotion; {
	case p != nil && first.OwnerSilent && p.CutOff != "":
		return fmt.Sprintf("%s; it cannot tell whether %s runs on %s", p.CutOff, first.Name, first.Owner)
	case p != nil && first.OwnerSilent:
		return fmt.Sprintf("%s may be down, because its host %s is unreachable; it does not fail over automatically, but you can start it on %s",
			first.Name, first.Owner, p.Host)
	case frozen == 1:
		return headline(first.Name, first.Down, first.DownBrief)
	case frozen > 1:
		return fmt.Sprintf("%d guests are frozen; %s", frozen, headline(first.Name, first.Down, first.DownBrief))
	}
	return ""
}

// describeProtection describes a protected site, and what its protection does not include.
func describeProtection(guests []Guest) string {
	var running, stopped int
	var pools []string
	for _, g := range guests {
		if g.Run {
			running++
		} else {
			stopped++
		}
		pools = append(pools, g.SharedPools...)
	}
	var parts []string
	if running > 0 {
		parts = append(parts, fmt.Sprintf("%d of %[1]d protected guests will fail over if their host dies", running))
	}
	if stopped == 1 {
		parts = append(parts, "1 stopped guest can be started on its partner")
	} else if stopped > 1 {
		parts = append(parts, fmt.Sprintf("%d stopped guests can be started on their partners", stopped))
	}
	text := cmp.Or(strings.Join(parts, ", and "), "no protected guest runs")
	if slices.Sort(pools); len(pools) > 0 {
		text += "; the shared storage " + strings.Join(slices.Compact(pools), ", ") + " must be redundant itself"
	}
	return text
}

// Grace is how long a guest may be at risk before the alarm is raised. Every start, failover and migration takes a few seconds.
const Grace = 20 * time.Second

// Watch decides when risks have lasted long enough for an alarm. The zero value has seen no risk.
type Watch struct {
	since map[string]time.Time // by guest
}

// Alarm takes the present risks, and returns the text of the alarm or "". An alarm that stands already, perhaps since before the
// agent's restart, ends only with the last risk.
func (w *Watch) Alarm(now time.Time, risks []Outcome, isStanding bool) string {
	since, text := map[string]time.Time{}, ""
	for _, risk := range risks {
		if risk.isIntended {
			continue
		}

		began, seen := w.since[risk.Guest]
		if !seen {
			began = now
		}
		if since[risk.Guest] = began; text == "" && (isStanding || now.Sub(began) >= Grace) {
			text = risk.Sentence()
		}
	}
	w.since = since
	if text != "" && len(since) > 1 {
		return fmt.Sprintf("%d guests would not survive a single failure; %s", len(since), text)
	}
	return text
}
