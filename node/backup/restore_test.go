package backup

import (
	"fmt"
	"strings"
	"testing"

	"vmctl/node/api"
)

// TestNameIsCheckedBeforeDownload checks that an invalid name fails before the download, which may
// take hours.
func TestNameIsTriedFirst(t *testing.T) {
	b, other := newBench(t), newBench(t)
	dir := t.TempDir()
	for _, on := range []*bench{b, other} {
		_, err := on.AddPlace(t.Context(), api.BackupPlaceOptions{Name: "nas", URL: "dir:" + dir, Key: "key"})
		b.must(err)
	}
	_, err := b.bring(t.Context(), b.place("nas"), b.snapshot("web", "first", noise(1, 1<<20)), quiet)
	b.must(err)
	_, err = other.RestoreBackup(t.Context(), "web", api.BackupRestoreOptions{As: "Web 2"}, func(api.BackupWork) {})
	if code(err) != api.Usage || !strings.Contains(fmt.Sprint(err), `name "Web 2"`) {
		t.Errorf("a name that no guest can have: %v", err)
	}
	shelf, err := other.Snapshots.Local.Shelf(t.Context())
	b.must(err)
	if list, err := shelf.List(t.Context()); err != nil || len(list) > 0 {
		t.Errorf("the backup was brought all the same: %+v, %v", list, err)
	}
}
