package backup

import (
	"cmp"
	"slices"
	"time"

	"vmctl/node/records"
)

// A backup's date comes from a host's clock, which may have been wrong. Two things prove that one backup
// of a guest is newer than another: it descends from the other, or it has a higher sequence number in the
// same target. Dates decide only where there is no such proof.

// orderedBackup is a backup and what its place in the order says about it.
type orderedBackup struct {
	storedBackup
	superseded bool // another backup is proven to be newer
	misdated   bool // it is dated before a backup that is proven to be older
}

// inOrderTaken returns the backups of one guest, oldest first.
func inOrderTaken(backups []storedBackup) []orderedBackup {
	older, dates, superseded := provenOlder(backups), map[string]time.Time{}, map[string]bool{}
	for _, t := range backups {
		dates[t.ID] = t.Time
	}
	corrected := map[string]time.Time{} // the earliest date that follows those of all older backups
	var correct func(id string) time.Time
	correct = func(id string) time.Time {
		if _, visited := corrected[id]; visited { // also ends a cycle in forged records
			return corrected[id]
		}
		corrected[id] = dates[id]
		for _, other := range older[id] {
			if _, exists := dates[other]; !exists {
				continue
			}
			superseded[other] = true
			if date := correct(other); !corrected[id].After(date) {
				corrected[id] = date.Add(time.Nanosecond)
			}
		}
		return corrected[id]
	}
	for _, t := range backups {
		correct(t.ID)
	}
	var list []orderedBackup
	for _, t := range backups {
		list = append(list, orderedBackup{t, superseded[t.ID], !corrected[t.ID].Equal(t.Time)})
	}
	slices.SortStableFunc(list, func(x, y orderedBackup) int { return corrected[x.ID].Compare(corrected[y.ID]) })
	return list
}

// provenOlder returns, by ID, each backup's ancestors and its predecessor in each target.
func provenOlder(backups []storedBackup) map[string][]string {
	backups = slices.Clone(backups)
	slices.SortStableFunc(backups, func(x, y storedBackup) int { return cmp.Compare(x.provenance.Sequence, y.provenance.Sequence) })
	older, last := map[string][]string{}, map[[2]string]storedBackup{}
	for _, t := range backups {
		older[t.ID] = append(older[t.ID], t.Before...)
		series := [2]string{t.target.Name, t.origin.ID}
		previous := last[series]
		if n := previous.provenance.Sequence; n > 0 && n < t.provenance.Sequence && !slices.Contains(previous.Before, t.ID) { // an ancestor may be copied late
			older[t.ID] = append(older[t.ID], previous.ID)
		}
		last[series] = t
	}
	return older
}

// newestBackup returns the newest of a guest's backups.
func newestBackup(backups []storedBackup) storedBackup {
	return inOrderTaken(backups)[len(backups)-1].storedBackup
}

// nextSequence returns the sequence number for a guest's next backup, given all backups in the target.
func nextSequence(inTarget []storedBackup, vm string) uint64 {
	var highest uint64
	for _, t := range inTarget {
		if t.VM == vm {
			highest = max(highest, t.provenance.Sequence)
		}
	}
	return highest + 1
}

// statusSequence returns the number for a backup in a guest's status, given its status in all targets.
// Copies of one backup share their number.
func statusSequence(rows []records.BackupStatus, id string) uint64 {
	var highest uint64
	for _, r := range rows {
		if r.LastID == id && r.Sequence > 0 {
			return r.Sequence
		}
		highest = max(highest, r.Sequence)
	}
	return highest + 1
}

// mayBeNewer reports whether the last backup in the status r, which cannot be read, may be newer than found.
// Either its date or the order in which the two were stored can say so. rows is the guest's status in all targets.
func mayBeNewer(r records.BackupStatus, found storedBackup, rows []records.BackupStatus) bool {
	if r.LastID == "" || r.LastID == found.ID || slices.Contains(found.Before, r.LastID) {
		return false
	}
	storedEarlier := func(other records.BackupStatus) bool { return other.LastID == found.ID && other.Sequence < r.Sequence }
	return r.Last.After(found.Time) || r.Target == found.target.Name || slices.ContainsFunc(rows, storedEarlier)
}
