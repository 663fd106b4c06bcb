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
	for _, way := range []string{"blocks", "blocks of a removed one", "record"} {
		t.Run(way, func(t *testing.T) {
			b, disk := newBench(t), noise(1, 1<<18)
			b.directory("nas")
			local := b.snapshot("web", "first", disk)
			found := b.backup("nas", local)
			b.Snapshots.Local = snapshot.NewLocal(filepath.Join(b.dir, "snapshots")) // start with an empty block cache
			here, err := b.here(t.Context(), local.ID)
			b.must(err)
			if way == "record" {
				b.flip(b.dir, "snapshots/snapshots/*")
			} else {
				b.flip(b.dir, "snapshots/packs/*/*")
			}
			if way == "blocks of a removed one" {
				b.must(here.Shelf.Remove(t.Context(), local.Key))
			}
			one, err := b.fetch(t.Context(), found, quiet)
			b.must(err)
			read := make(file, len(disk))
			b.must(here.Shelf.Disk(t.Context(), one.Key, "disk0", read, func(int) {}))
			if !bytes.Equal(read, disk) {
				t.Error("it has another disk")
			}
		})
	}
}
