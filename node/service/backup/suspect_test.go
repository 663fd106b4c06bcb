package backup_test

import (
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/node/service/agenttest"
	"vmctl/snapshot/schedule"
	"vmctl/vm/specs"
)

// replicated is the guest db, which runs on a, and is backed up from its replica on b.
type replicated struct {
	*agenttest.Site
	id string
}

func withReplicated(t *testing.T, test func(*testing.T, replicated)) {
	withTarget(t, func(t *testing.T, s *agenttest.Site) {
		db := replicated{s, s.A.MustRun(agenttest.Spec("db", specs.ProtectResume))}
		time.Sleep(10 * time.Second)
		test(t, db)
	})
}

func (db replicated) backUp() api.Backup {
	db.T.Helper()
	work, err := backupsOf(db.A).Run(db.T.Context(), "db", api.BackupOptions{Place: "nas"}, agenttest.IgnoreProgress)
	db.Must(err)
	if work.Backup.Node != "b" {
		db.T.Fatalf("the backup is not from the replica: %v", work.Warnings)
	}
	time.Sleep(time.Second)
	return *work.Backup
}

func (db replicated) verify(want string) {
	db.T.Helper()
	found, err := db.A.Client.Verify(db.T.Context(), "db", agenttest.IgnoreProgress)
	if err != nil || found.State != want {
		db.T.Fatalf("the verification ends with %+v, %v", found, err)
	}
	time.Sleep(3 * time.Second)
}

// findDamage changes the replica's memory, because the stand-in for QEMU has no disks, and lets a verification find that.
func (db replicated) findDamage() {
	db.T.Helper()
	paths, err := filepath.Glob(filepath.Join(db.B.Config.RAMDir, db.id+"-*.ram"))
	db.Must(err)
	for _, path := range paths {
		image, err := os.OpenFile(path, os.O_WRONLY, 0)
		db.Must(err)
		_, err = image.WriteAt([]byte("damage"), 100)
		db.Must(errors.Join(err, image.Close()))
	}

	db.verify(api.VerifyRepaired)
}

func (db replicated) list() api.BackupList {
	list, err := backupsOf(db.B).List(db.T.Context(), "db")
	db.Must(err)
	return list
}

func (db replicated) restoreCopy(id string) (warnings []string, _ error) {
	options := api.BackupRestoreOptions{ID: id, As: "copy", Force: true}
	work, err := backupsOf(db.A).Restore(db.T.Context(), "db", options, agenttest.IgnoreProgress)
	return work.Warnings, err
}

func mentions(texts []string, id string) bool {
	return slices.ContainsFunc(texts, func(text string) bool { return strings.Contains(text, id[:8]) })
}

func TestBackupsFromAReplicaThatDifferedAreReported(t *testing.T) {
	withReplicated(t, func(t *testing.T, db replicated) {
		verified := db.backUp()
		db.verify(api.VerifyEqual)
		suspect := db.backUp()
		db.findDamage()

		checked, err := backupsOf(db.A).Check(t.Context(), "nas", api.BackupCheckOptions{}, agenttest.IgnoreProgress)
		db.Must(err)
		for _, warnings := range [][]string{db.list().Warnings, checked.Check.Warnings} {
			if !mentions(warnings, suspect.ID) || mentions(warnings, verified.ID) {
				t.Errorf("want a warning of only %s, got %q", suspect.ID, warnings)
			}
		}

		_, err = db.restoreCopy("")
		db.A.WantRefusal(err, api.Conflict, "--id "+verified.ID[:8])
		warnings, err := db.restoreCopy(suspect.ID)
		if err != nil || !mentions(warnings, suspect.ID) {
			t.Errorf("the restore by ID ends with %q, %v", warnings, err)
		}
	})
}

func TestSuspectBackupPushesNoGoodOneOut(t *testing.T) {
	withReplicated(t, func(t *testing.T, db replicated) {
		db.backUp()
		db.verify(api.VerifyEqual)
		db.backUp()
		db.findDamage()

		options := api.BackupPruneOptions{VM: "db", Keep: schedule.Policy{Last: 1}}
		work, err := backupsOf(db.A).Prune(t.Context(), "nas", options, agenttest.IgnoreProgress)
		db.Must(err)
		if len(work.Pruned.Removed) > 0 {
			t.Errorf("the prune has removed %+v", work.Pruned.Removed)
		}
	})
}

func TestScheduleReplacesASuspectBackupAtOnce(t *testing.T) {
	withReplicated(t, func(t *testing.T, db replicated) {
		_, err := backupsOf(db.A).Plan(t.Context(), "nas", api.BackupPlan{VM: "db", Schedule: "monthly"})
		db.Must(err)
		db.backUp()
		before := len(db.list().Backups)
		db.findDamage()

		time.Sleep(time.Minute)
		if added := len(db.list().Backups) - before; added != 1 {
			t.Errorf("the schedule has made %d backups", added)
		}
	})
}

func TestReplicaThatIsKnownToDifferIsNotRead(t *testing.T) {
	withReplicated(t, func(t *testing.T, db replicated) {
		db.A.Guests.Get(db.id).MarkReplicaDiffers() // a moment before the replica is outdated

		work, err := backupsOf(db.A).Run(t.Context(), "db", api.BackupOptions{Place: "nas"}, agenttest.IgnoreProgress)
		db.Must(err)
		if work.Backup.Node != "a" {
			t.Error("the backup is from the replica")
		}
	})
}
