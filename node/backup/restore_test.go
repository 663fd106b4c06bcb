package backup

import (
	"fmt"
	"strings"
	"testing"

	"vmctl/node/api"
)

// TestNameIsCheckedBeforeDownload checks that an invalid name fails before the download, which may
// take hours.
func TestNameIsCheckedBeforeDownload(t *testing.T) {
	b, other := newFixture(t), newFixture(t)
	dir := t.TempDir()
	for _, node := range []*fixture{b, other} {
		_, err := node.AddPlace(t.Context(), api.BackupTargetOptions{Name: "nas", URL: "dir:" + dir, Key: "key"})
		b.must(err)
	}
	_, err := b.copyAndRecord(t.Context(), b.target("nas"), b.snapshot("web", "first", randomBytes(1, 1<<20)), ignoreProgress)
	b.must(err)
	_, err = other.RestoreBackup(t.Context(), "web", api.BackupRestoreOptions{As: "Web 2"}, func(api.BackupProgress) {})
	if errorCode(err) != api.Usage || !strings.Contains(fmt.Sprint(err), `name "Web 2"`) {
		t.Errorf("an invalid guest name: %v", err)
	}
	store, err := other.Snapshots.LocalStore.Open(t.Context())
	b.must(err)
	if list, err := store.List(t.Context()); err != nil || len(list) > 0 {
		t.Errorf("the backup was downloaded despite the invalid name: %+v, %v", list, err)
	}
}
