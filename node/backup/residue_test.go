package backup

import (
	"os"
	"path/filepath"
	"testing"

	"vmctl/node/api"
)

// TestResidueWithoutCatalog deletes the record of a backup that shares all but one block with the
// next backup. Another cluster cannot distinguish this loss from a deletion by an older release, so
// its check only warns. Neither cluster may prune the target.
func TestResidueWithoutCatalog(t *testing.T) {
	b := newFixture(t)
	dir, disk := b.addDirectoryTarget("nas"), randomBytes(1, 1<<20)
	first := b.backup("nas", b.snapshot("db", "1", disk))
	disk[0]++
	b.backup("nas", b.snapshot("db", "2", disk))
	b.must(os.RemoveAll(filepath.Join(dir, "catalog")))
	b.must(os.Remove(filepath.Join(dir, "snapshots", first.Key)))
	for _, host := range []*fixture{b, otherSite(t, "new", dir)} {
		work, err := host.CheckPlace(t.Context(), "nas", api.BackupCheckOptions{}, ignoreWork)
		if host.must(err); work.Check.Incomplete != (host == b) || len(work.Check.Broken)+len(work.Check.Warnings) != 1 {
			t.Errorf("check on %s: %+v", host.Commands.Node, work.Check)
		}
		if _, err := host.PrunePlace(t.Context(), "nas", api.BackupPruneOptions{}, ignoreWork); errorCode(err) != api.Unsafe {
			t.Errorf("prune on %s: %v", host.Commands.Node, err)
		}
	}
}
