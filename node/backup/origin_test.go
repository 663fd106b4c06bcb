package backup

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/node/records"
	"vmctl/snapshot"
	"vmctl/snapshot/schedule"
)

// otherSite returns a standalone node that uses dir as its target "nas".
func otherSite(t *testing.T, name, dir string) *fixture {
	b := newFixture(t)
	b.Commands.Node = name
	_, err := b.AddPlace(t.Context(), api.BackupTargetOptions{Name: "nas", URL: "dir:" + dir, Key: "key"})
	b.must(err)
	return b
}

// ids returns the IDs of the backups in all targets, oldest first.
func (b *fixture) ids() string {
	list, _, err := b.listTargets(b.t.Context(), "")
	b.must(err)
	var ids []string
	for _, t := range list {
		ids = append(ids, t.ID)
	}
	return strings.Join(ids, " ")
}

func TestSitesShareRepository(t *testing.T) {
	prod := newFixture(t)
	dir := prod.addDirectoryTarget("nas")
	drill, third := otherSite(t, "drill", dir), otherSite(t, "third", dir)
	for i, step := range []struct {
		site *fixture
		name string
	}{{prod, "p1"}, {prod, "p2"}, {drill, "d1"}, {drill, "d2"}} {
		step.site.backup("nas", step.site.snapshot("db", step.name, randomBytes(uint64(i), 4096)))
	}
	found, warnings, err := prod.selectWithWarnings(t.Context(), "db", api.BackupRestoreOptions{})
	if err != nil || found.ID != "DBP2" || len(warnings) != 1 || !strings.Contains(warnings[0], "drill") {
		t.Errorf("production selected %s, %q: %v", found.ID, warnings, err)
	}
	if _, err := third.selectBackup(t.Context(), "db", api.BackupRestoreOptions{}); errorCode(err) != api.Conflict {
		t.Errorf("a third site was not asked to choose an origin: %v", err)
	}
	if found, err := third.selectBackup(t.Context(), "db", api.BackupRestoreOptions{Origin: "a"}); err != nil || found.ID != "DBP2" || !found.view().Foreign {
		t.Errorf("with an explicit origin, selected %+v: %v", found.view(), err)
	}

	drill.addGuest("db")
	_, err = drill.PlanBackups(t.Context(), "nas", api.BackupPlan{Schedule: "daily", Keep: schedule.Policy{Last: 1}})
	drill.must(err)
	if drill.must(drill.pruneAfterBackup(t.Context(), drill.target("nas"), "db-uuid")); drill.ids() != "DBP1 DBP2 DBD2" {
		t.Errorf("the drill site's retention left %s", drill.ids())
	}
	if _, err := prod.RemoveBackup(t.Context(), "db", "DBD2", api.BackupRemoveOptions{}); errorCode(err) != api.Unsafe {
		t.Errorf("removing the last backup of another origin without force: %v", err)
	}
	for _, step := range [][2]string{{"", "DBP1 DBP2 DBD2"}, {"drill", "DBP1 DBP2 DBD2"}, {"all", "DBP2 DBD2"}} {
		_, err := third.PrunePlace(t.Context(), "nas", api.BackupPruneOptions{Keep: schedule.Policy{Last: 1}, Origin: step[0]}, ignoreWork)
		if third.must(err); third.ids() != step[1] {
			t.Errorf("pruning origin %q left %s", step[0], third.ids())
		}
	}

	found, err = prod.selectBackup(t.Context(), "db", api.BackupRestoreOptions{})
	prod.must(err)
	prod.must(os.Remove(filepath.Join(dir, "snapshots", found.Key)))
	if found, err := prod.selectBackup(t.Context(), "db", api.BackupRestoreOptions{}); errorCode(err) != api.Conflict {
		t.Errorf("without its own backup, production selected %s: %v", found.ID, err)
	}
}

// TestBackupsWithoutOrigin checks that a backup that records no origin counts as this cluster's
// only if the cluster's Catalog agrees. A matching node name is not enough.
func TestBackupsWithoutOrigin(t *testing.T) {
	takenAt := time.Unix(1000, 0)
	wrote := []records.BackupStatus{{LastID: "OTHER"}}
	for _, c := range []struct {
		what, node, mark string
		known            []records.BackupStatus
		created          time.Time
		want             bool
	}{
		{"of the peer", "b", "", wrote, takenAt.Add(-time.Hour), true},
		{"of another node", "c", "", wrote, takenAt.Add(-time.Hour), false},
		{"the newest on record, of a replaced node", "c", "", []records.BackupStatus{{LastID: "ID"}}, time.Time{}, true},
		{"of a removed guest", "a", "", wrote, time.Time{}, true},
		{"of a guest that was never here", "a", "", nil, time.Time{}, false},
		{"older than the guest here", "a", "", wrote, takenAt.Add(time.Hour), false},
		{"of a guest restored from its own backup", "a", records.RestoredGuestFlagKey("vm", false), wrote, takenAt.Add(time.Hour), true},
		{"of a guest from a site with the same node names", "a", records.RestoredGuestFlagKey("vm", true), wrote, takenAt.Add(-time.Hour), false},
	} {
		s := site{nodes: []string{"a", "b"}, marks: map[string]bool{c.mark: true}}
		stored := storedBackup{Snapshot: snapshot.Snapshot{Record: snapshot.Record{ID: "ID", VM: "vm", Node: c.node, Time: takenAt}}}
		if got := s.owns(stored, c.known, c.created); got != c.want {
			t.Errorf("backup %s: owns returned %v", c.what, got)
		}
	}
}

// TestMissingRecordStopsRetention checks that a missing record blocks retention and restoring the
// newest backup until the loss is accepted.
func TestMissingRecordStopsRetention(t *testing.T) {
	b := newFixture(t)
	dir := b.addDirectoryTarget("nas")
	b.addGuest("db")
	_, err := b.PlanBackups(t.Context(), "nas", api.BackupPlan{Schedule: "daily", Keep: schedule.Policy{Last: 1}})
	b.must(err)
	var newest storedBackup
	for i, name := range []string{"1", "2", "3"} {
		identify := func(r *snapshot.Record) { r.VM, r.Spec.Name, r.ID = "db-uuid", "db", "DB"+name }
		newest = b.backup("nas", b.snapshot("db-uuid", name, randomBytes(uint64(i), 4096), identify))
	}
	b.must(os.Remove(filepath.Join(dir, "snapshots", newest.Key)))
	if b.must(b.pruneAfterBackup(t.Context(), b.target("nas"), "db-uuid")); b.ids() != "DB1 DB2" {
		t.Errorf("retention left %s", b.ids())
	}
	other := otherSite(t, "new", dir)
	if _, err := other.selectBackup(t.Context(), "db", api.BackupRestoreOptions{}); errorCode(err) != api.Conflict {
		t.Errorf("another host treats an older backup as the newest: %v", err)
	}
	if list, err := other.Manager.Backups(t.Context(), ""); err != nil || len(list.Warnings) != 1 {
		t.Errorf("the other host's list has the warnings %q: %v", list.Warnings, err)
	}
	work, err := other.CheckPlace(t.Context(), "nas", api.BackupCheckOptions{AcceptLoss: true}, ignoreWork)
	if b.must(err); len(work.Check.Broken) > 0 || len(work.Check.Accepted) != 1 || !strings.Contains(work.Check.Accepted[0], "DB3") {
		t.Errorf("the check with AcceptLoss returned %+v", work.Check)
	}
	if b.must(b.pruneAfterBackup(t.Context(), b.target("nas"), "db-uuid")); b.ids() != "DB2" {
		t.Errorf("after the loss was accepted, retention left %s", b.ids())
	}
}

// TestDamageOfAnotherDisk rotates two disks through one target. Checking one disk must preserve the
// damage recorded for the other.
func TestDamageOfAnotherDisk(t *testing.T) {
	b := newFixture(t)
	b.addDirectoryTarget("usb")
	b.must(b.Catalog.setDamaged("usb", []string{"ELSEWHERE"}))
	_, err := b.CheckPlace(t.Context(), "usb", api.BackupCheckOptions{}, ignoreWork)
	b.must(err)
	if known, err := testResults(b.Manager, "usb"); err != nil || len(known) != 1 {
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
	for message, want := range map[string]bool{released: true, released + " by its user": true, released + "2": false, removedText(stored, ""): false, removedText(stored, " by its user"): false} {
		found := removals{backups: map[string]bool{}}
		if found.add(api.Event{Kind: "backup-removed", Message: message}, "nas"); found.contains(missing) != want {
			t.Errorf("%q explains a missing record: %v", message, !want)
		}
	}
	found := removals{audited: time.Unix(3000, 0), backups: map[string]bool{}}
	if found.add(api.Event{Kind: "backup-removed", Message: released, Time: api.Time{Time: time.Unix(2000, 0)}}, "nas"); found.contains(missing) {
		t.Error("a removal from before the last audit explains the loss of another backup of the same second")
	}
}
