//go:build long

package backup

import (
	"os"
	"path/filepath"
	"testing"

	"vmctl/node/api"
)

const headerFile = "vmctl-repository"

// TestLostHeader checks that existing and new nodes fall back to the copy of the repository header,
// and that a check restores the original.
func TestLostHeader(t *testing.T) {
	for name, damage := range map[string]func(string) error{"removed": os.Remove, "cut": func(path string) error { return os.Truncate(path, 10) }} {
		t.Run(name, func(t *testing.T) {
			b, fresh := newFixture(t), newFixture(t)
			dir, disk := b.addDirectoryTarget("nas"), randomBytes(1, 1<<16)
			b.must(damage(filepath.Join(dir, headerFile)))
			b.must(os.Remove(filepath.Join(dir, "index"))) // a copied repository may lack empty directories
			snap := b.backup("nas", b.snapshot("web", "first", disk)).Snapshot
			_, err := fresh.AddPlace(t.Context(), api.BackupTargetOptions{Name: "nas", URL: "dir:" + dir, Key: "key"})
			b.must(err)
			fresh.expectBackup("nas", snap, disk)
			_, err = b.CheckPlace(t.Context(), "nas", api.BackupCheckOptions{}, ignoreWork)
			b.must(err)
			b.must(os.Remove(filepath.Join(dir, headerFile+".copy")))
			b.expectBackup("nas", snap, disk)
		})
	}
}
