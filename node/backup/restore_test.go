package backup

import (
	"fmt"
	"strings"
	"testing"

	"vmctl/node/api"
	"vmctl/snapshot"
	"vmctl/vm"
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

func TestTemplateIsNotRestoredToBeStarted(t *testing.T) {
	b := newFixture(t)
	b.addDirectoryTarget("nas")
	b.backup("nas", b.snapshot("former", "first", randomBytes(1, 4096)))
	b.backup("nas", b.snapshot("removed", "first", randomBytes(2, 4096), func(r *snapshot.Record) { r.Spec.Template = true }))
	b.Commands.Guests.Add(b.Commands.Guests.NewGuest(vm.Spec{Name: "renamed", UUID: "former-uuid", Template: true}))
	for _, name := range []string{"renamed", "removed"} {
		_, err := b.RestoreBackup(t.Context(), name, api.BackupRestoreOptions{Start: true}, func(api.BackupProgress) { t.Error("the restore has begun") })
		if errorCode(err) != api.Conflict || !strings.Contains(fmt.Sprint(err), "restore "+name+": it is a template") {
			t.Errorf("%s: %v", name, err)
		}
	}
}
