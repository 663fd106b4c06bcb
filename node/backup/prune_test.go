package backup

import (
	"fmt"
	"testing"

	"vmctl/node/records"
	"vmctl/snapshot"
	"vmctl/snapshot/schedule"
)

// TestDamagedDoNotCount checks that damaged backups do not count towards the number of backups to
// keep, but are retained for their normal period so that they can be repaired.
func TestDamagedDoNotCount(t *testing.T) {
	var backups []storedBackup
	var known []records.BackupStatus
	for day, failed := range []string{"damaged", "", "", "", "damaged", "damaged"} {
		id := fmt.Sprint(day)
		backups = append(backups, storedBackup{Snapshot: snapshot.Snapshot{Record: snapshot.Record{ID: id, Time: testTime(day, 0)}, Key: id}})
		if failed != "" {
			known = append(known, records.BackupStatus{RestoreTest: &records.RestoreTest{ID: id, Failed: failed}})
		}
	}
	for _, policy := range []schedule.Policy{{Last: 2}, {Daily: 2}} {
		expired := ""
		for _, t := range expiredBackups(policy, true, backups, known, testTime(7, 0)) {
			expired += t.ID
		}
		if expired != "10" {
			t.Errorf("%+v: expired days %q", policy, expired)
		}
	}
}
