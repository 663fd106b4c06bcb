package backup

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/records"
	"vmctl/node/service/snapshots/snapshotstest"
	"vmctl/snapshot"
	"vmctl/snapshot/schedule"
)

// TestDamagedRecord checks that an unreadable record blocks neither checks, backups nor retention,
// and can be removed.
func TestDamagedRecord(t *testing.T) {
	b := newFixture(t)
	dir := b.addDirectoryTarget("nas")
	bad := b.backup("nas", b.snapshot("db", "first", snapshotstest.RandomBytes(1, 1<<16)))
	b.corrupt(dir, "snapshots", bad.Key)
	command := "vmctl backup rm damaged " + bad.Key
	work, err := b.CheckPlace(t.Context(), "nas", api.BackupCheckOptions{}, ignoreWork)
	b.Must(err)
	if len(work.Check.Broken) != 1 || !strings.Contains(work.Check.Broken[0], command) {
		t.Errorf("the check returned %+v", work.Check)
	}
	b.backup("nas", b.snapshot("web", "first", snapshotstest.RandomBytes(2, 1<<16)))
	last := b.backup("nas", b.snapshot("web", "second", snapshotstest.RandomBytes(3, 1<<16)))
	_, err = b.PrunePlace(t.Context(), "nas", api.BackupPruneOptions{Keep: schedule.Policy{Last: 1}}, ignoreWork)
	if list, _ := b.listTarget(t.Context(), b.target("nas")); len(list) != 1 || err == nil || !strings.Contains(api.AsError(err).Hint, command) {
		t.Errorf("%d backups remain after the prune: %v", len(list), err)
	}
	if _, err := b.RemoveBackup(t.Context(), "damaged", last.Key, api.BackupRemoveOptions{}); err == nil {
		t.Error("an intact record was removed as damaged")
	}
	_, err = b.RemoveBackup(t.Context(), "damaged", bad.Key, api.BackupRemoveOptions{})
	b.Must(err)
	if r, err := b.catalog.guestStatus(bad.VM, "nas"); err != nil || r.LastID != "" {
		t.Errorf("the catalog has %+v, %v", r, err)
	}
	if work, err = b.PrunePlace(t.Context(), "nas", api.BackupPruneOptions{}, ignoreWork); err != nil || work.Pruned.FreedBytes < 2<<16 {
		t.Errorf("prune without the damaged record: %+v, %v", work.Pruned, err)
	}
	b.expectBackup("nas", last.Snapshot, snapshotstest.RandomBytes(3, 1<<16))
}

// TestPruneWithoutRecords checks that prune deletes no blocks if the target's directory of records
// is missing.
func TestPruneWithoutRecords(t *testing.T) {
	b := newFixture(t)
	dir, disk := filepath.Join(b.addDirectoryTarget("nas"), "snapshots"), snapshotstest.RandomBytes(1, 1<<17)
	snap := b.snapshot("web", "first", disk)
	b.backup("nas", snap)
	b.Must(os.Rename(dir, dir+".moved"))
	if _, err := b.PrunePlace(t.Context(), "nas", api.BackupPruneOptions{}, ignoreWork); snapshotstest.ErrorCode(err) != api.Unsafe {
		t.Fatalf("prune: %v", err)
	}
	b.Must(os.Rename(dir+".moved", dir))
	b.expectBackup("nas", snap, disk)
}

// TestMissingRecordsAreReported checks that missing records are reported, and that their blocks are
// retained until the user removes the backup.
func TestMissingRecordsAreReported(t *testing.T) {
	b := newFixture(t)
	dir, disk := filepath.Join(b.addDirectoryTarget("nas"), "snapshots"), snapshotstest.RandomBytes(1, 1<<17)
	snap := b.snapshot("web", "first", disk)
	b.backup("nas", snap)
	b.Must(os.Rename(dir, dir+".moved"))
	b.Must(os.Mkdir(dir, 0o700))
	_, err := b.PrunePlace(t.Context(), "nas", api.BackupPruneOptions{}, ignoreWork)
	if snapshotstest.ErrorCode(err) != api.Unsafe || !strings.Contains(err.Error(), snap.ID) {
		t.Fatalf("prune: %v", err)
	}
	work, err := b.CheckPlace(t.Context(), "nas", api.BackupCheckOptions{}, ignoreWork)
	if b.Must(err); len(work.Check.Broken) != 1 || !strings.Contains(work.Check.Broken[0], "is missing") {
		t.Errorf("check: %+v", work.Check)
	}
	_, err = b.RemoveBackup(t.Context(), "web", snap.ID, api.BackupRemoveOptions{})
	b.Must(err)
	work, err = b.PrunePlace(t.Context(), "nas", api.BackupPruneOptions{}, ignoreWork)
	if b.Must(err); work.Pruned.FreedBytes < int64(len(disk)) {
		t.Errorf("the prune freed only %d bytes", work.Pruned.FreedBytes)
	}
}

// TestResidueWithoutCatalog deletes the record of a backup that shares all but one block with the
// next backup. Another cluster cannot distinguish this loss from a deletion by an older release, so
// its check only warns. Neither cluster may prune the target.
func TestResidueWithoutCatalog(t *testing.T) {
	b := newFixture(t)
	dir, disk := b.addDirectoryTarget("nas"), snapshotstest.RandomBytes(1, 1<<20)
	first := b.backup("nas", b.snapshot("db", "1", disk))
	disk[0]++
	b.backup("nas", b.snapshot("db", "2", disk))
	b.Must(os.RemoveAll(filepath.Join(dir, "catalog")))
	b.Must(os.Remove(filepath.Join(dir, "snapshots", first.Key)))
	for _, host := range []*fixture{b, otherSite(t, "new", dir)} {
		work, err := host.CheckPlace(t.Context(), "nas", api.BackupCheckOptions{}, ignoreWork)
		if host.Must(err); work.Check.Incomplete != (host == b) || len(work.Check.Broken)+len(work.Check.Warnings) != 1 {
			t.Errorf("check on %s: %+v", host.Host.Node, work.Check)
		}
		if _, err := host.PrunePlace(t.Context(), "nas", api.BackupPruneOptions{}, ignoreWork); snapshotstest.ErrorCode(err) != api.Unsafe {
			t.Errorf("prune on %s: %v", host.Host.Node, err)
		}
	}
}

// TestMissingRecordStopsRetention checks that a missing record blocks retention and restoring the
// newest backup until the loss is accepted.
func TestMissingRecordStopsRetention(t *testing.T) {
	b := newFixture(t)
	dir := b.addDirectoryTarget("nas")
	b.AddGuest("db")
	_, err := b.PlanBackups(t.Context(), "nas", api.BackupPlan{Schedule: "daily", Keep: schedule.Policy{Last: 1}})
	b.Must(err)
	var newest storedBackup
	for i, name := range []string{"1", "2", "3"} {
		identify := func(r *snapshot.Record) { r.VM, r.Spec.Name, r.ID = "db-uuid", "db", "DB"+name }
		newest = b.backup("nas", b.snapshot("db-uuid", name, snapshotstest.RandomBytes(uint64(i), 4096), identify))
	}
	b.Must(os.Remove(filepath.Join(dir, "snapshots", newest.Key)))
	if b.Must(b.pruneAfterBackup(t.Context(), b.target("nas"), "db-uuid")); b.ids() != "DB1 DB2" {
		t.Errorf("retention left %s", b.ids())
	}
	other := otherSite(t, "new", dir)
	if _, err := other.selectBackup(t.Context(), "db", api.BackupRestoreOptions{}); snapshotstest.ErrorCode(err) != api.Conflict {
		t.Errorf("another host treats an older backup as the newest: %v", err)
	}
	if list, err := other.Backups(t.Context(), ""); err != nil || len(list.Warnings) != 1 {
		t.Errorf("the other host's list has the warnings %q: %v", list.Warnings, err)
	}
	work, err := other.CheckPlace(t.Context(), "nas", api.BackupCheckOptions{AcceptLoss: true}, ignoreWork)
	if b.Must(err); len(work.Check.Broken) > 0 || len(work.Check.Accepted) != 1 || !strings.Contains(work.Check.Accepted[0], "DB3") {
		t.Errorf("the check with AcceptLoss returned %+v", work.Check)
	}
	if b.Must(b.pruneAfterBackup(t.Context(), b.target("nas"), "db-uuid")); b.ids() != "DB2" {
		t.Errorf("after the loss was accepted, retention left %s", b.ids())
	}
}

// TestDamageOfAnotherDisk rotates two disks through one target. Checking one disk must preserve the
// damage recorded for the other.
func TestDamageOfAnotherDisk(t *testing.T) {
	b := newFixture(t)
	b.addDirectoryTarget("usb")
	b.Must(b.catalog.setDamaged("usb", []string{"ELSEWHERE"}))
	_, err := b.CheckPlace(t.Context(), "usb", api.BackupCheckOptions{}, ignoreWork)
	b.Must(err)
	if known, err := b.catalog.testResults("usb"); err != nil || len(known) != 1 {
		t.Errorf("%d backups are known as damaged: %v", len(known), err)
	}
}

// TestOwnRemovalsExplainNoLoss checks that a logged deletion excuses a missing backup record only
// if an older release, which kept no repository catalog, logged it.
func TestOwnRemovalsExplainNoLoss(t *testing.T) {
	var stored storedBackup
	stored.Spec.Name, stored.target.Name, stored.ID, stored.Time = "db", "nas", "ID", time.Unix(1000, 0)
	released := "the backup of db of " + stored.Time.Local().Format(time.DateTime) + " is removed from place nas"
	missing := catalogEntry{id: "ID", name: "db"}
	missing.Time = stored.Time
	for message, want := range map[string]bool{
		released: true, released + " by its user": true, released + "2": false,
		removedText(stored, ""): false, removedText(stored, " by its user"): false,
	} {
		found := removals{backups: map[string]bool{}}
		found.add(records.WithUnlistedRemoval(api.Event{Kind: "backup-removed", Message: message}), "nas")
		if found.contains(missing) != want {
			t.Errorf("%q explains a missing record: %v", message, !want)
		}
	}
	found := removals{audited: time.Unix(3000, 0), backups: map[string]bool{}}
	found.add(records.WithUnlistedRemoval(api.Event{Kind: "backup-removed", Message: released, Time: api.Time{Time: time.Unix(2000, 0)}}), "nas")
	if found.contains(missing) {
		t.Error("a removal from before the last audit explains the loss of another backup of the same second")
	}
}

// The migration of the event log runs once, so it misses what 0.5.0 logs after a downgrade. It also waits while the disk is full.
func TestRemovalThatTheMigrationHasMissedIsKnown(t *testing.T) {
	b := newFixture(t)
	b.Targets.Journal.Record(events.Info, "backup-removed", "", "the damaged record snapshots/ID is removed from place nas by its user")

	found := b.unlistedRemovals(t.Context(), "nas", time.Time{})
	if !found.backups["snapshots/ID"] {
		t.Errorf("the known removals are %v", found.backups)
	}
}
