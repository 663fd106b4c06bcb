package backup

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"vmctl/node/api"
)

// TestPruneWithoutRecords checks that prune deletes no blocks if the target's directory of records
// is missing.
func TestPruneWithoutRecords(t *testing.T) {
	b := newFixture(t)
	dir, disk := filepath.Join(b.addDirectoryTarget("nas"), "snapshots"), randomBytes(1, 1<<17)
	snap := b.snapshot("web", "first", disk)
	b.backup("nas", snap)
	b.must(os.Rename(dir, dir+".moved"))
	if _, err := b.PrunePlace(t.Context(), "nas", api.BackupPruneOptions{}, ignoreWork); errorCode(err) != api.Unsafe {
		t.Fatalf("prune: %v", err)
	}
	b.must(os.Rename(dir+".moved", dir))
	b.expectBackup("nas", snap, disk)
}

// TestMissingRecordsAreReported checks that missing records are reported, and that their blocks are
// retained until the user removes the backup.
func TestMissingRecordsAreReported(t *testing.T) {
	b := newFixture(t)
	dir, disk := filepath.Join(b.addDirectoryTarget("nas"), "snapshots"), randomBytes(1, 1<<17)
	snap := b.snapshot("web", "first", disk)
	b.backup("nas", snap)
	b.must(os.Rename(dir, dir+".moved"))
	b.must(os.Mkdir(dir, 0o700))
	if _, err := b.PrunePlace(t.Context(), "nas", api.BackupPruneOptions{}, ignoreWork); errorCode(err) != api.Unsafe || !strings.Contains(err.Error(), snap.ID) {
		t.Fatalf("prune: %v", err)
	}
	work, err := b.CheckPlace(t.Context(), "nas", api.BackupCheckOptions{}, ignoreWork)
	if b.must(err); len(work.Check.Broken) != 1 || !strings.Contains(work.Check.Broken[0], "is missing") {
		t.Errorf("check: %+v", work.Check)
	}
	_, err = b.RemoveBackup(t.Context(), "web", snap.ID, api.BackupRemoveOptions{})
	b.must(err)
	work, err = b.PrunePlace(t.Context(), "nas", api.BackupPruneOptions{}, ignoreWork)
	if b.must(err); work.Pruned.FreedBytes < int64(len(disk)) {
		t.Errorf("the prune freed only %d bytes", work.Pruned.FreedBytes)
	}
}
