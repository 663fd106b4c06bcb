package backup

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"vmctl/node/records"
)

// Alarm kinds.
const (
	alarmAway = "backup-place-away"
	alarmFull = "backup-place-full"
	alarmLate = "backup-late"
	alarmBad  = "backup-does-not-start"

	alarmWaits = "backup-needed"
)

// unreachableAlarmDelay is how long a copy may be pending before its unreachable target raises an
// alarm. The delay tolerates removable disks that are attached only part of the time.
const awayLeast = 12 * time.Hour

// updateAlarms raises and clears the backup alarms for the guests that this node owns.
func (b *Backups) watch(now time.Time) error {
	places, err := b.Book.places()
	if err != nil {
		return err
	}
	rows, err := b.Book.guests("")
	if err != nil {
		return err
	}
	known := map[[2]string]records.BackupGuest{}
	away, full := map[string]string{}, map[string]string{}
	for _, r := range rows {
		known[[2]string{r.VM, r.Place}] = r
		g := b.Commands.Guests.Get(r.VM)
		if g == nil || !g.IsMine() || r.Waiting == "" || r.Failure == "" {
			continue
		}
		if r.Full {
			full[r.Place] = r.Failure
		} else if now.Sub(r.Since) > awayLeast {
			away[r.Place] = r.Failure
		}
	}
	b.Alarms.Set(alarmAway, "", len(away) > 0, "backups wait for "+placesText(places, away))
	b.Alarms.Set(alarmFull, "", len(full) > 0, "no room for backups in "+placesText(places, full))
	low := b.lowPlaces(places, rows)
	unseen := func(p records.BackupPlace) bool { _, seen := b.low.Load(p.Name); return !seen }
	if low != "" || !slices.ContainsFunc(places, unseen) { // otherwise keep the previous agent's alarm state
		b.Alarms.Set(alarmLow, "", low != "", "backups will soon have no room in "+low)
	}
	plans := map[string][]records.BackupPlan{}
	for _, p := range places {
		if plans[p.Name], err = b.Book.plans(p.Name); err != nil {
			return err
		}
	}
	for _, g := range b.Commands.Guests.List() {
		var text []string
		for _, p := range places {
			r := known[[2]string{g.ID, p.Name}]
			if !late(planFor(plans[p.Name], g), r, now) {
				continue
			}
			if r.Last.IsZero() {
				text = append(text, "there is none in "+p.Name)
			} else {
				text = append(text, fmt.Sprintf("the newest in %s is of %s", p.Name, r.Last.Local().Format(time.DateTime)))
			}
		}
		tried := failedTrial(rows, g.ID)
		bad := tried != nil && g.IsMine() && (isDamaged(tried) || speaks(g, login)) // a silent backup of a silent guest proves nothing
		b.Alarms.Set(alarmBad, g.Name(), bad, badText(g.Name(), tried))
		b.Alarms.Set(alarmLate, g.Name(), len(text) > 0, "the last backups of "+g.Name()+" were missed: "+strings.Join(text, ", "))
	}
	return nil
}

// lastFailedTest returns the latest failed restore test of a guest that still counts, or nil. A
// newer backup that passed in another target supersedes a boot failure, but does not supersede
// damage.
func failedTrial(rows []records.BackupGuest, vm string) (last *records.BackupTrial) {
	for _, r := range rows {
		t := r.Tried
		if r.VM != vm || t == nil || t.Failed == "" || last != nil && last.Time.After(t.Time) {
			continue
		}
		better := func(o records.BackupGuest) bool {
			return o.VM == vm && o.Tried != nil && o.Tried.Failed == "" && cmp.Or(o.Tried.Made.Compare(t.Made), o.Tried.Time.Compare(t.Time)) > 0
		}
		if isDamaged(t) || !slices.ContainsFunc(rows, better) {
			last = t
		}
	}
	return last
}

func badText(name string, t *records.BackupTrial) string {
	if t == nil {
		return ""
	}
	return fmt.Sprintf("the backup of %s of %s in %s was tried and does not work: %s", name, t.Made.Local().Format(time.DateTime), t.Place, t.Failed)
}

func placesText(places []records.BackupPlace, why map[string]string) string {
	var words []string
	for _, p := range places {
		if text := why[p.Name]; text != "" {
			words = append(words, fmt.Sprintf("place %s: %s", p.Name, text))
		}
	}
	return strings.Join(words, "; ")
}
