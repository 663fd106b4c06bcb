package backup

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"vmctl/node/api"
	"vmctl/node/records"
	"vmctl/snapshot/schedule"
)

// TestRemoveBackup checks that exactly the named backup is removed, and the last good one only with
// force.
func TestRemoveBackup(t *testing.T) {
	b := newFixture(t)
	for _, name := range []string{"nas", "usb"} {
		_, err := b.AddPlace(t.Context(), api.BackupTargetOptions{Name: name, URL: "dir:" + t.TempDir()})
		b.must(err)
	}
	disks := [][]byte{randomBytes(1, 1<<20), randomBytes(2, 1<<20), randomBytes(3, 1<<20)}
	for i, name := range []string{"first", "second", "third"} {
		snap := b.snapshot("web", name, disks[i])
		_, err := b.copyAndRecord(t.Context(), b.target("nas"), snap, ignoreProgress)
		b.must(err)
		if name == "third" {
			_, err := b.copyAndRecord(t.Context(), b.target("usb"), snap, ignoreProgress)
			b.must(err)
		}
	}
	for _, bad := range []struct {
		vm, id, target string
		code           api.Code
		wantText       string
	}{
		{"web", "", "", api.Usage, "missing"}, {"web", "WEBFOURTH", "", api.NotFound, "no such backup"}, {"db", "WEBFIRST", "", api.NotFound, "no such backup"},
		{"web", "WEB", "", api.Conflict, "several backups"}, {"web", "WEBTHIRD", "", api.Usage, "in usb"},
	} {
		if _, err := b.RemoveBackup(t.Context(), bad.vm, bad.id, api.BackupRemoveOptions{Place: bad.target}); errorCode(err) != bad.code || !strings.Contains(err.Error(), bad.wantText) {
			t.Errorf("%+v: %v", bad, err)
		}
	}
	remove := func(id, target string, force bool) error {
		_, err := b.RemoveBackup(t.Context(), "web", id, api.BackupRemoveOptions{Place: target, Force: force})
		return err
	}
	b.must(remove("WEBTHIRD", "nas", false))
	if r, err := b.Catalog.guestStatus("web-uuid", "nas"); err != nil || r.LastID != "WEBSECOND" {
		t.Errorf("the catalog has %+v, %v", r, err)
	}
	b.must(remove("webfir", "", false))
	b.must(b.Catalog.recordTest(records.RestoreTest{VM: "web-uuid", Target: "nas", ID: "WEBSECOND", Failed: "silent"}))
	if err := remove("WEBTHIRD", "", false); errorCode(err) != api.Unsafe || !strings.Contains(err.Error(), "last good one") {
		t.Errorf("removing the last good backup: got %v, want a refusal", err)
	}
	b.must(remove("WEBSECOND", "", false))
	b.must(remove("WEBTHIRD", "", true))
	if list, err := b.Manager.Backups(t.Context(), ""); err != nil || len(list.Backups) > 0 {
		t.Errorf("remaining backups: %+v, %v", list, err)
	}
}

// TestDamageSurvivesRestart checks that a restarted agent does not count a damaged backup as the
// one to retain.
func TestDamageSurvivesRestart(t *testing.T) {
	b := newFixture(t)
	_, err := b.AddPlace(t.Context(), api.BackupTargetOptions{Name: "nas", URL: "dir:" + t.TempDir()})
	b.must(err)
	for i, name := range []string{"first", "second", "third"} {
		_, err := b.copyAndRecord(t.Context(), b.target("nas"), b.snapshot("web", name, randomBytes(uint64(i), 1<<20)), ignoreProgress)
		b.must(err)
	}
	b.must(b.Catalog.setDamaged("nas", []string{"WEBTHIRD"}))
	next := &Manager{Commands: b.Commands, Snapshots: b.Snapshots, Catalog: &Catalog{DB: b.Catalog.DB, TriggerPeerSync: func() {}}, Alarms: b.Alarms}
	done, err := next.applyRetention(t.Context(), b.target("nas"), api.BackupPruneOptions{Keep: schedule.Policy{Last: 1}, DryRun: true})
	if err != nil || len(done.Removed) != 1 || done.Removed[0].ID != "WEBFIRST" {
		t.Errorf("the prune would remove %+v, %v", done.Removed, err)
	}
	b.must(b.Catalog.setDamaged("nas", nil))
	if known, err := testResults(next, "nas"); err != nil || len(known) != 1 {
		t.Errorf("test results after the repair: %+v, %v", known, err)
	}
}

// TestDuplicateTargetIsRejected checks that one directory cannot have two target names, which would
// count and retain each backup twice.
func TestDuplicateTargetIsRejected(t *testing.T) {
	b, dir := newFixture(t), t.TempDir()
	link := filepath.Join(t.TempDir(), "link")
	b.must(os.Symlink(dir, link))
	_, err := b.AddPlace(t.Context(), api.BackupTargetOptions{Name: "nas", URL: "dir:" + dir, Key: "key"})
	b.must(err)
	for _, url := range []string{"dir:" + dir, "dir:" + dir + "/", "dir:" + link} {
		if _, err := b.AddPlace(t.Context(), api.BackupTargetOptions{Name: "usb", URL: url, Key: "key"}); errorCode(err) != api.Conflict || !strings.Contains(err.Error(), "is already target nas") {
			t.Errorf("%s: %v", url, err)
		}
	}
	_, err = b.AddPlace(t.Context(), api.BackupTargetOptions{Name: "nas", URL: "dir:" + dir, Key: "key"})
	b.must(err)
}
