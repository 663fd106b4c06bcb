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
func TestNewestBackupUnreachable(t *testing.T) {
	b := newFixture(t)
	old, usb := t.TempDir(), filepath.Join(t.TempDir(), "usb")
	b.must(os.Mkdir(usb, 0o700))
	for name, dir := range map[string]string{"nas": old, "usb": usb} {
		_, err := b.AddPlace(t.Context(), api.BackupTargetOptions{Name: name, URL: "dir:" + dir, Key: "key"})
		b.must(err)
	}
	first := b.snapshot("web", "first", randomBytes(1, 1<<20))
	later := b.snapshot("web", "later", randomBytes(2, 1<<20))
	_, err := b.copyAndRecord(t.Context(), b.target("nas"), first, ignoreProgress)
	b.must(err)
	_, err = b.copyAndRecord(t.Context(), b.target("usb"), later, ignoreProgress)
	b.must(err)
	if found, err := b.selectBackup(t.Context(), "web", api.BackupRestoreOptions{}); err != nil || found.ID != later.ID {
		t.Errorf("with both targets: %s, %v", found.ID, err)
	}
	if _, err := b.selectBackup(t.Context(), "db", api.BackupRestoreOptions{}); errorCode(err) != api.NotFound || !strings.Contains(api.AsError(err).Hint, "target add") {
		t.Errorf("a guest without backups: %v", err)
	}
	b.must(os.Rename(usb, usb+"-pulled"))
	_, err = b.selectBackup(t.Context(), "web", api.BackupRestoreOptions{})
	if errorCode(err) != api.Unreachable {
		t.Fatalf("without the disk: %v", err)
	}
	if apiErr := api.AsError(err); !strings.Contains(apiErr.Message, "in target usb") || !strings.Contains(apiErr.Hint, "--id "+first.ID[:8]) {
		t.Errorf("without the disk: %+v", apiErr)
	}
	for _, o := range []api.BackupRestoreOptions{{ID: first.ID[:8]}, {Place: "nas"}} {
		if found, err := b.selectBackup(t.Context(), "web", o); err != nil || found.ID != first.ID {
			t.Errorf("%+v: %s, %v", o, found.ID, err)
		}
	}
}

// TestReadOnlyTarget checks that a read-only target is reported before a backup fails, and that its
// backups remain readable.
func TestReadOnlyTarget(t *testing.T) {
	b := newFixture(t)
	dir := t.TempDir()
	if err := unix.Mount("backup-test", dir, "tmpfs", 0, "size=24m"); err != nil {
		t.Fatal("cannot mount a tmpfs: ", err)
	}
	defer unix.Unmount(dir, unix.MNT_DETACH)
	_, err := b.AddPlace(t.Context(), api.BackupTargetOptions{Name: "nas", URL: "dir:" + dir, Key: "key"})
	b.must(err)
	snap := b.snapshot("web", "first", randomBytes(1, 1<<20))
	_, err = b.copyAndRecord(t.Context(), b.target("nas"), snap, ignoreProgress)
	b.must(err)
	b.must(unix.Mount("", dir, "", unix.MS_REMOUNT|unix.MS_RDONLY, ""))
	if p := b.targetStatus(t.Context(), b.target("nas")); !p.ReadOnly || p.Backups != 1 || p.Reason != "" {
		t.Errorf("%+v", p)
	}
	if found, err := b.selectBackup(t.Context(), "web", api.BackupRestoreOptions{}); err != nil || found.ID != snap.ID {
		t.Errorf("%s, %v", found.ID, err)
	}
	work, err := b.CheckPlace(t.Context(), "nas", api.BackupCheckOptions{ReadData: true}, func(api.BackupProgress) {})
	if err != nil || !work.Check.ReadOnly || work.Check.Backups != 1 || work.Check.ReadBytes < 1<<20 || len(work.Check.Broken) > 0 {
		t.Errorf("check: %+v, %v", work.Check, err)
	}
	if _, err := b.RemoveBackup(t.Context(), "web", snap.ID, api.BackupRemoveOptions{Force: true}); errorCode(err) != api.Conflict || !strings.Contains(err.Error(), "is read-only") {
		t.Errorf("remove: %v", err)
	}
}

// TestFullTargetHint checks that the hint names both the prune command and the pending snapshot.
func TestFullTargetHint(t *testing.T) {
	apiErr := api.AsError(withPendingHint(targetError("back up web to nas", repository.ErrFull), "backup-1"))
	if apiErr.Code != api.Conflict || !strings.Contains(apiErr.Hint, "vmctl backup prune") || !strings.Contains(apiErr.Hint, "backup-1") {
		t.Errorf("%+v", apiErr)
	}
}
