//go:build long

package backup

import (
	"bytes"
	"path/filepath"
	"testing"

	"vmctl/snapshot"
)

// TestDamagedLocalCopy checks that fetch repairs a damaged local snapshot from the backup.
func TestDamagedLocalCopy(t *testing.T) {
	for _, damage := range []string{"blocks", "blocks of a removed one", "record"} {
		t.Run(damage, func(t *testing.T) {
			b, disk := newFixture(t), randomBytes(1, 1<<18)
			b.addDirectoryTarget("nas")
			local := b.snapshot("web", "first", disk)
			found := b.backup("nas", local)
			b.Snapshots.LocalStore = snapshot.NewLocalStore(filepath.Join(b.dir, "snapshots")) // start with an empty block cache
			here, err := b.findLocalSnapshot(t.Context(), local.ID)
			b.must(err)
			if damage == "record" {
				b.corrupt(b.dir, "snapshots/snapshots/*")
			} else {
				b.corrupt(b.dir, "snapshots/packs/*/*")
			}
			if damage == "blocks of a removed one" {
				b.must(here.Store.Remove(t.Context(), local.Key))
			}
			snap, err := b.fetch(t.Context(), found, ignoreProgress)
			b.must(err)
			read := make(memFile, len(disk))
			b.must(here.Store.RestoreDisk(t.Context(), snap.Key, "disk0", read, func(int) {}))
			if !bytes.Equal(read, disk) {
				t.Error("the restored disk differs from the original")
			}
		})
	}
}
