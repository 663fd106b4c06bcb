package backup

import (
	"fmt"
	"testing"

	"vmctl/node/records"
	"vmctl/snapshot"
	"vmctl/snapshot/schedule"
)

// TestDamagedDoNotCount checks that damaged backups use no retention slots, but are retained for
// their normal period so that they can be repaired.
func TestDamagedDoNotCount(t *testing.T) {
	var mine []there
	var known []records.BackupGuest
	for day, failed := range []string{"damaged", "", "", "", "damaged", "damaged"} {
		id := fmt.Sprint(day)
		mine = append(mine, there{Snapshot: snapshot.Snapshot{Record: snapshot.Record{ID: id, Time: at(day, 0)}, Key: id}})
		if failed != "" {
			known = append(known, records.BackupGuest{Tried: &records.BackupTrial{ID: id, Failed: failed}})
		}
	}
	for _, policy := range []schedule.Policy{{Last: 2}, {Daily: 2}} {
		gone := ""
		for _, t := range rejected(policy, true, mine, known, at(7, 0)) {
			gone += t.ID
		}
		if gone != "10" {
			t.Errorf("%+v: gone are days %q", policy, gone)
		}
	}
}
