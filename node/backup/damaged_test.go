package backup

import (
	"strings"
	"testing"

	"vmctl/node/api"
	"vmctl/snapshot/schedule"
)

// TestDamagedRecord checks that an unreadable record blocks neither checks, backups nor retention,
// and can be removed.
func TestDamagedRecord(t *testing.T) {
	b := newFixture(t)
	dir := b.addDirectoryTarget("nas")
	bad := b.backup("nas", b.snapshot("db", "first", randomBytes(1, 1<<16)))
	b.corrupt(dir, "snapshots", bad.Key)
	command := "vmctl backup rm damaged " + bad.Key
	work, err := b.CheckPlace(t.Context(), "nas", api.BackupCheckOptions{}, ignoreWork)
	b.must(err)
	if len(work.Check.Broken) != 1 || !strings.Contains(work.Check.Broken[0], command) {
		t.Errorf("the check returned %+v", work.Check)
	}
	b.backup("nas", b.snapshot("web", "first", randomBytes(2, 1<<16)))
	last := b.backup("nas", b.snapshot("web", "second", randomBytes(3, 1<<16)))
	_, err = b.PrunePlace(t.Context(), "nas", api.BackupPruneOptions{Keep: schedule.Policy{Last: 1}}, ignoreWork)
	if list, _ := b.listTarget(t.Context(), b.target("nas")); len(list) != 1 || err == nil || !strings.Contains(api.AsError(err).Hint, command) {
		t.Errorf("%d backups remain after the prune: %v", len(list), err)
	}
	if _, err := b.RemoveBackup(t.Context(), "damaged", last.Key, api.BackupRemoveOptions{}); err == nil {
		t.Error("an intact record was removed as damaged")
	}
	_, err = b.RemoveBackup(t.Context(), "damaged", bad.Key, api.BackupRemoveOptions{})
	b.must(err)
	if r, err := b.Catalog.guestStatus(bad.VM, "nas"); err != nil || r.LastID != "" {
		t.Errorf("the catalog has %+v, %v", r, err)
	}
	if work, err = b.PrunePlace(t.Context(), "nas", api.BackupPruneOptions{}, ignoreWork); err != nil || work.Pruned.FreedBytes < 2<<16 {
		t.Errorf("prune without the damaged record: %+v, %v", work.Pruned, err)
	}
	b.expectBackup("nas", last.Snapshot, randomBytes(3, 1<<16))
}
