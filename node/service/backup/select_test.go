package backup

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/node/records"
	"vmctl/node/service/snapshots/snapshotstest"
	"vmctl/snapshot"
	"vmctl/snapshot/schedule"
)

// TestNewestBackupUnreachable checks that an older backup is not silently selected when the newest
// is on an unplugged disk, and that the hint says how to select it.
func TestNewestBackupUnreachable(t *testing.T) {
	b := newFixture(t)
	old, usb := t.TempDir(), filepath.Join(t.TempDir(), "usb")
	b.Must(os.Mkdir(usb, 0o700))
	for name, dir := range map[string]string{"nas": old, "usb": usb} {
		_, err := b.AddPlace(t.Context(), api.BackupTargetOptions{Name: name, URL: "dir:" + dir, Key: "key"})
		b.Must(err)
	}
	first := b.snapshot("web", "first", snapshotstest.RandomBytes(1, 1<<20))
	later := b.snapshot("web", "later", snapshotstest.RandomBytes(2, 1<<20))
	_, err := b.copyAndRecord(t.Context(), b.target("nas"), first, ignoreProgress)
	b.Must(err)
	_, err = b.copyAndRecord(t.Context(), b.target("usb"), later, ignoreProgress)
	b.Must(err)
	if found, err := b.selectBackup(t.Context(), "web", api.BackupRestoreOptions{}); err != nil || found.ID != later.ID {
		t.Errorf("with both targets: %s, %v", found.ID, err)
	}
	_, err = b.selectBackup(t.Context(), "db", api.BackupRestoreOptions{})
	if snapshotstest.ErrorCode(err) != api.NotFound || !strings.Contains(api.AsError(err).Hint, "target add") {
		t.Errorf("a guest without backups: %v", err)
	}
	b.Must(os.Rename(usb, usb+"-pulled"))
	_, err = b.selectBackup(t.Context(), "web", api.BackupRestoreOptions{})
	if snapshotstest.ErrorCode(err) != api.Unreachable {
		t.Fatalf("without the disk: %v", err)
	}
	if apiErr := api.AsError(err); !strings.Contains(apiErr.Message, "in target usb") || !strings.Contains(apiErr.Hint, "--id "+first.ID[:8]) {
		t.Errorf("without the disk: %+v", apiErr)
	}
	for _, o := range []api.BackupRestoreOptions{{ID: first.ID[:8]}, {Place: "nas"}} {
		if found, err := b.selectBackup(t.Context(), "web", o); err != nil || found.ID != first.ID {
			t.Errorf("%+v: %s, %v", o, found.ID, err)
		}
	}
}

// TestFormerGuestWithSameName checks that the backup of a deleted guest whose name was reused is
// found only by ID.
func TestFormerGuestWithSameName(t *testing.T) {
	b := newFixture(t)
	b.addDirectoryTarget("nas")
	b.AddGuest("web")
	present := b.backup("nas", b.snapshot("web", "present", snapshotstest.RandomBytes(1, 4096)))
	former := b.backup("nas", b.snapshot("web", "former", snapshotstest.RandomBytes(2, 4096), func(r *snapshot.Record) { r.VM = "former-uuid" }))
	for id, want := range map[string]string{"": present.ID, present.ID: present.ID, former.ID: former.ID} {
		if found, err := b.selectBackup(t.Context(), "web", api.BackupRestoreOptions{ID: id}); err != nil || found.ID != want {
			t.Errorf("with ID %q: %s, %v", id, found.ID, err)
		}
	}
	if _, err := b.RestoreBackup(t.Context(), "web", api.BackupRestoreOptions{ID: former.ID}, ignoreWork); snapshotstest.ErrorCode(err) != api.Conflict {
		t.Errorf("restore over the existing guest: %v", err)
	}
}

// TestRestoreWithUnreachableTarget makes one backup in each of two targets, the second after the clock was
// reset. A restore must refuse exactly if the second cannot be read.
func TestRestoreWithUnreachableTarget(t *testing.T) {
	for away, want := range map[string]api.Code{"first": "", "second": api.Unreachable} {
		b, dirs := newFixture(t), map[string]string{}
		var ancestors []string
		for i, target := range []string{"first", "second"} {
			dirs[target] = b.addDirectoryTarget(target)
			snap := b.snapshot("web", target, []byte{1}, func(r *snapshot.Record) { r.Time, r.Before = r.Time.AddDate(-8*i, 0, 0), ancestors })
			b.backup(target, snap)
			ancestors = snap.SelfAndAncestorIDs()
		}
		b.Must(os.Rename(dirs[away], dirs[away]+"-away"))
		if found, err := b.selectBackup(t.Context(), "web", api.BackupRestoreOptions{}); snapshotstest.ErrorCode(err) != want {
			t.Errorf("without target %s, a restore selects backup %q: %v", away, found.Name, err)
		}
	}
}

func TestSitesShareRepository(t *testing.T) {
	prod := newFixture(t)
	dir := prod.addDirectoryTarget("nas")
	drill, third := otherSite(t, "drill", dir), otherSite(t, "third", dir)
	for i, step := range []struct {
		site *fixture
		name string
	}{{prod, "p1"}, {prod, "p2"}, {drill, "d1"}, {drill, "d2"}} {
		step.site.backup("nas", step.site.snapshot("db", step.name, snapshotstest.RandomBytes(uint64(i), 4096)))
	}
	found, warnings, err := prod.selectWithWarnings(t.Context(), "db", api.BackupRestoreOptions{})
	if err != nil || found.ID != "DBP2" || len(warnings) != 1 || !strings.Contains(warnings[0], "drill") {
		t.Errorf("production selected %s, %q: %v", found.ID, warnings, err)
	}
	if _, err := third.selectBackup(t.Context(), "db", api.BackupRestoreOptions{}); snapshotstest.ErrorCode(err) != api.Conflict {
		t.Errorf("a third site was not asked to choose an origin: %v", err)
	}
	if found, err := third.selectBackup(t.Context(), "db", api.BackupRestoreOptions{Origin: "a"}); err != nil || found.ID != "DBP2" || !found.view().Foreign {
		t.Errorf("with an explicit origin, selected %+v: %v", found.view(), err)
	}

	drill.AddGuest("db")
	_, err = drill.PlanBackups(t.Context(), "nas", api.BackupPlan{Schedule: "daily", Keep: schedule.Policy{Last: 1}})
	drill.Must(err)
	if drill.Must(drill.pruneAfterBackup(t.Context(), drill.target("nas"), "db-uuid")); drill.ids() != "DBP1 DBP2 DBD2" {
		t.Errorf("the drill site's retention left %s", drill.ids())
	}
	if _, err := prod.RemoveBackup(t.Context(), "db", "DBD2", api.BackupRemoveOptions{}); snapshotstest.ErrorCode(err) != api.Unsafe {
		t.Errorf("removing the last backup of another origin without force: %v", err)
	}
	for _, step := range [][2]string{{"", "DBP1 DBP2 DBD2"}, {"drill", "DBP1 DBP2 DBD2"}, {"all", "DBP2 DBD2"}} {
		_, err := third.PrunePlace(t.Context(), "nas", api.BackupPruneOptions{Keep: schedule.Policy{Last: 1}, Origin: step[0]}, ignoreWork)
		if third.Must(err); third.ids() != step[1] {
			t.Errorf("pruning origin %q left %s", step[0], third.ids())
		}
	}

	found, err = prod.selectBackup(t.Context(), "db", api.BackupRestoreOptions{})
	prod.Must(err)
	prod.Must(os.Remove(filepath.Join(dir, "snapshots", found.Key)))
	if found, err := prod.selectBackup(t.Context(), "db", api.BackupRestoreOptions{}); snapshotstest.ErrorCode(err) != api.Conflict {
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
