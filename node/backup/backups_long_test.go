//go:build long

package backup

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"testing"

	"golang.org/x/sys/unix"

	"vmctl/node/api"
	"vmctl/node/records"
	"vmctl/snapshot/repository"
)

// TestConcurrentInit checks that a repository is rejected if another host initialized the target at
// the same time.
func TestConcurrentInit(t *testing.T) {
	b, dir := newFixture(t), t.TempDir()
	p := records.BackupTarget{Name: "nas", URL: "dir:" + dir, Key: "a key"}
	backend, err := newBackend(p)
	b.must(err)
	mine, err := repository.Init(t.Context(), backend, b.repositories().options(t.Context(), p.Key))
	b.must(err)
	b.must(os.Remove(filepath.Join(dir, headerFile)))
	_, err = repository.Init(t.Context(), backend, repository.Options{Key: []byte(p.Key)})
	b.must(err)
	if _, err := b.repos.add(t.Context(), p, backend, mine); errorCode(err) != api.Conflict {
		t.Errorf("adding a repository whose header was replaced concurrently: got %v, want a conflict", err)
	}
	if _, err := b.repositories().get(t.Context(), p); err != nil {
		t.Errorf("reopening the repository: %v", err)
	}
}

// TestFullTarget checks that a full file system leaves existing backups intact and no partial
// backup.
func TestFullTarget(t *testing.T) {
	b := newFixture(t)
	dir := t.TempDir()
	if err := unix.Mount("backup-test", dir, "tmpfs", 0, "size=24m"); err != nil {
		t.Fatal("cannot mount a tmpfs: ", err)
	}
	t.Cleanup(func() { _ = unix.Unmount(dir, 0) })
	_, err := b.AddPlace(t.Context(), api.BackupTargetOptions{Name: "small", URL: "dir:" + dir})
	b.must(err)
	small, large := randomBytes(4, 4<<20), randomBytes(5, 40<<20)
	first, second := b.snapshot("web", "backup-1", small), b.snapshot("web", "backup-2", large)
	_, err = b.copyAndRecord(t.Context(), b.target("small"), first, ignoreProgress)
	b.must(err)
	_, err = b.copyAndRecord(t.Context(), b.target("small"), second, ignoreProgress)
	if !errors.Is(err, repository.ErrFull) || errorCode(targetError("x", err)) != api.Conflict {
		t.Errorf("copying 40 MiB to a 24 MiB target: got %v, want ErrFull", err)
	}
	b.expectBackup("small", first, small)
	if list, err := b.listTarget(t.Context(), b.target("small")); err != nil || len(list) != 1 {
		t.Errorf("there are %d backups: %v", len(list), err)
	}
}

// TestCancelledCopy checks that a target is usable immediately after a copy is cancelled.
func TestCancelledCopy(t *testing.T) {
	b := newFixture(t)
	_, err := b.AddPlace(t.Context(), api.BackupTargetOptions{Name: "nas", URL: "dir:" + t.TempDir()})
	b.must(err)
	disk := randomBytes(6, 80<<20)
	snap := b.snapshot("web", "backup-1", disk)
	ctx, cancel := context.WithCancel(t.Context())
	if _, err = b.copyAndRecord(ctx, b.target("nas"), snap, func(int64) { cancel() }); err != nil && !errors.Is(err, context.Canceled) {
		t.Errorf("stopped: %v", err)
	}
	_, err = b.copyAndRecord(t.Context(), b.target("nas"), snap, ignoreProgress)
	b.must(err)
	b.expectBackup("nas", snap, disk)
}
