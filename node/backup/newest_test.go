package backup

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"vmctl/node/api"
	"vmctl/snapshot/repository"
)

// TestNewestBackupUnreachable checks that an older backup is not silently selected when the newest
// is on an unplugged disk, and that the hint says how to select it.
func TestNewestIsAway(t *testing.T) {
	b := newBench(t)
	old, usb := t.TempDir(), filepath.Join(t.TempDir(), "usb")
	b.must(os.Mkdir(usb, 0o700))
	for name, dir := range map[string]string{"nas": old, "usb": usb} {
		_, err := b.AddPlace(t.Context(), api.BackupPlaceOptions{Name: name, URL: "dir:" + dir, Key: "key"})
		b.must(err)
	}
	first := b.snapshot("web", "first", noise(1, 1<<20))
	later := b.snapshot("web", "later", noise(2, 1<<20))
	_, err := b.bring(t.Context(), b.place("nas"), first, quiet)
	b.must(err)
	_, err = b.bring(t.Context(), b.place("usb"), later, quiet)
	b.must(err)
	if found, err := b.choose(t.Context(), "web", api.BackupRestoreOptions{}); err != nil || found.ID != later.ID {
		t.Errorf("with both: %s, %v", found.ID, err)
	}
	if _, err := b.choose(t.Context(), "db", api.BackupRestoreOptions{}); code(err) != api.NotFound || !strings.Contains(api.AsError(err).Hint, "place add") {
		t.Errorf("a guest without any: %v", err)
	}
	b.must(os.Rename(usb, usb+"-pulled"))
	_, err = b.choose(t.Context(), "web", api.BackupRestoreOptions{})
	if code(err) != api.Unreachable {
		t.Fatalf("without the disk: %v", err)
	}
	if said := api.AsError(err); !strings.Contains(said.Message, "in place usb") || !strings.Contains(said.Hint, "--id "+first.ID[:8]) {
		t.Errorf("without the disk: %+v", said)
	}
	for _, o := range []api.BackupRestoreOptions{{ID: first.ID[:8]}, {Place: "nas"}} {
		if found, err := b.choose(t.Context(), "web", o); err != nil || found.ID != first.ID {
			t.Errorf("%+v: %s, %v", o, found.ID, err)
		}
	}
}

// TestReadOnlyTarget checks that a read-only target is reported before a backup fails, and that its
// backups remain readable.
func TestReadOnly(t *testing.T) {
	b := newBench(t)
	dir := t.TempDir()
	if err := unix.Mount("backup-test", dir, "tmpfs", 0, "size=24m"); err != nil {
		t.Fatal("cannot mount a tmpfs: ", err)
	}
	defer unix.Unmount(dir, unix.MNT_DETACH)
	_, err := b.AddPlace(t.Context(), api.BackupPlaceOptions{Name: "nas", URL: "dir:" + dir, Key: "key"})
	b.must(err)
	one := b.snapshot("web", "first", noise(1, 1<<20))
	_, err = b.bring(t.Context(), b.place("nas"), one, quiet)
	b.must(err)
	b.must(unix.Mount("", dir, "", unix.MS_REMOUNT|unix.MS_RDONLY, ""))
	if p := b.look(t.Context(), b.place("nas")); !p.ReadOnly || p.Backups != 1 || p.Reason != "" {
		t.Errorf("%+v", p)
	}
	if found, err := b.choose(t.Context(), "web", api.BackupRestoreOptions{}); err != nil || found.ID != one.ID {
		t.Errorf("%s, %v", found.ID, err)
	}
	work, err := b.CheckPlace(t.Context(), "nas", api.BackupCheckOptions{ReadData: true}, func(api.BackupWork) {})
	if err != nil || !work.Check.ReadOnly || work.Check.Backups != 1 || work.Check.ReadBytes < 1<<20 || len(work.Check.Broken) > 0 {
		t.Errorf("check: %+v, %v", work.Check, err)
	}
	if _, err := b.RemoveBackup(t.Context(), "web", one.ID, api.BackupRemoveOptions{Force: true}); code(err) != api.Conflict || !strings.Contains(err.Error(), "is read-only") {
		t.Errorf("remove: %v", err)
	}
}

// TestFullTargetHint checks that the hint names both the prune command and the pending snapshot.
func TestWhatToDoAboutAFullPlace(t *testing.T) {
	said := api.AsError(later(explain("back up web to nas", repository.ErrFull), "backup-1"))
	if said.Code != api.Conflict || !strings.Contains(said.Hint, "vmctl backup prune") || !strings.Contains(said.Hint, "backup-1") {
		t.Errorf("%+v", said)
	}
}
