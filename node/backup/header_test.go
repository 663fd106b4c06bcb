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
func TestHeaderIsLost(t *testing.T) {
	for way, damage := range map[string]func(string) error{"removed": os.Remove, "cut": func(path string) error { return os.Truncate(path, 10) }} {
		t.Run(way, func(t *testing.T) {
			b, fresh := newBench(t), newBench(t)
			dir, disk := b.directory("nas"), noise(1, 1<<16)
			b.must(damage(filepath.Join(dir, headerFile)))
			b.must(os.Remove(filepath.Join(dir, "index"))) // a copied repository may lack empty directories
			one := b.backup("nas", b.snapshot("web", "first", disk)).Snapshot
			_, err := fresh.AddPlace(t.Context(), api.BackupPlaceOptions{Name: "nas", URL: "dir:" + dir, Key: "key"})
			b.must(err)
			fresh.has("nas", one, disk)
			_, err = b.CheckPlace(t.Context(), "nas", api.BackupCheckOptions{}, unheard)
			b.must(err)
			b.must(os.Remove(filepath.Join(dir, headerFile+".copy")))
			b.has("nas", one, disk)
		})
	}
}
