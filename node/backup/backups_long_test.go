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
func TestMadeTwice(t *testing.T) {
	b, dir := newBench(t), t.TempDir()
	p := records.BackupPlace{Name: "nas", URL: "dir:" + dir, Key: "a key"}
	place, err := locate(p)
	b.must(err)
	mine, err := repository.Init(t.Context(), place, b.opens().options(t.Context(), p.Key))
	b.must(err)
	b.must(os.Remove(filepath.Join(dir, headerFile)))
	_, err = repository.Init(t.Context(), place, repository.Options{Key: []byte(p.Key)})
	b.must(err)
	if _, err := b.open.keep(t.Context(), p, place, mine); code(err) != api.Conflict {
		t.Errorf("backups are sealed by a key that is lost: %v", err)
	}
	if _, err := b.opens().get(t.Context(), p); err != nil {
		t.Errorf("the next time: %v", err)
	}
}

// TestFullTarget checks that a full file system leaves existing backups intact and no partial
// backup.
func TestFullPlace(t *testing.T) {
	b := newBench(t)
	dir := t.TempDir()
	if err := unix.Mount("backup-test", dir, "tmpfs", 0, "size=24m"); err != nil {
		t.Fatal("cannot mount a tmpfs: ", err)
	}
	t.Cleanup(func() { _ = unix.Unmount(dir, 0) })
	_, err := b.AddPlace(t.Context(), api.BackupPlaceOptions{Name: "small", URL: "dir:" + dir})
	b.must(err)
	small, large := noise(4, 4<<20), noise(5, 40<<20)
	first, second := b.snapshot("web", "backup-1", small), b.snapshot("web", "backup-2", large)
	_, err = b.bring(t.Context(), b.place("small"), first, quiet)
	b.must(err)
	_, err = b.bring(t.Context(), b.place("small"), second, quiet)
	if !errors.Is(err, repository.ErrFull) || code(explain("x", err)) != api.Conflict {
		t.Errorf("40 MiB into what is left of 24: %v", err)
	}
	b.has("small", first, small)
	if list, err := b.in(t.Context(), b.place("small")); err != nil || len(list) != 1 {
		t.Errorf("there are %d backups: %v", len(list), err)
	}
}

// TestCancelledCopy checks that a target is usable immediately after a copy is cancelled.
func TestCopyStopped(t *testing.T) {
	b := newBench(t)
	_, err := b.AddPlace(t.Context(), api.BackupPlaceOptions{Name: "nas", URL: "dir:" + t.TempDir()})
	b.must(err)
	disk := noise(6, 80<<20)
	one := b.snapshot("web", "backup-1", disk)
	ctx, cancel := context.WithCancel(t.Context())
	if _, err = b.bring(ctx, b.place("nas"), one, func(int64) { cancel() }); err != nil && !errors.Is(err, context.Canceled) {
		t.Errorf("stopped: %v", err)
	}
	_, err = b.bring(t.Context(), b.place("nas"), one, quiet)
	b.must(err)
	b.has("nas", one, disk)
}
