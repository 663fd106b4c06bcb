//go:build long

package backup

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"vmctl/node/api"
	"vmctl/node/backupconfig"
	"vmctl/node/records"
	"vmctl/node/service/snapshots/snapshotstest"
	"vmctl/snapshot/repository"
	"vmctl/vm/specs"
)

const headerFile = "vmctl-repository"

// TestLostHeader checks that existing and new nodes fall back to the copy of the repository header,
// and that a check restores the original.
func TestLostHeader(t *testing.T) {
	for name, damage := range map[string]func(string) error{"removed": os.Remove, "cut": func(path string) error { return os.Truncate(path, 10) }} {
		t.Run(name, func(t *testing.T) {
			b, fresh := newFixture(t), newFixture(t)
			dir, disk := b.addDirectoryTarget("nas"), snapshotstest.RandomBytes(1, 1<<16)
			b.Must(damage(filepath.Join(dir, headerFile)))
			b.Must(os.Remove(filepath.Join(dir, "index"))) // a copied repository may lack empty directories
			snap := b.backup("nas", b.snapshot("web", "first", disk)).Snapshot
			_, err := fresh.AddPlace(t.Context(), api.BackupTargetOptions{Name: "nas", URL: "dir:" + dir, Key: "key"})
			b.Must(err)
			fresh.expectBackup("nas", snap, disk)
			_, err = b.CheckPlace(t.Context(), "nas", api.BackupCheckOptions{}, ignoreWork)
			b.Must(err)
			b.Must(os.Remove(filepath.Join(dir, headerFile+".copy")))
			b.expectBackup("nas", snap, disk)
		})
	}
}

// TestConcurrentInit checks that a repository is rejected if another host initialized the target at
// the same time.
func TestConcurrentInit(t *testing.T) {
	b, dir := newFixture(t), t.TempDir()
	p := records.BackupTarget{Name: "nas", URL: "dir:" + dir, Key: "a key"}
	backend, err := backupconfig.NewBackend(p)
	b.Must(err)
	mine, err := repository.Init(t.Context(), backend, b.repos.options(t.Context(), p.Key))
	b.Must(err)
	b.Must(os.Remove(filepath.Join(dir, headerFile)))
	_, err = repository.Init(t.Context(), backend, repository.Options{Key: []byte(p.Key)})
	b.Must(err)
	if _, err := b.repos.add(t.Context(), p, backend, mine, p.Key); snapshotstest.ErrorCode(err) != api.Conflict {
		t.Errorf("adding a repository whose header was replaced concurrently: got %v, want a conflict", err)
	}
	if _, err := b.repos.get(t.Context(), p); err != nil {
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
	b.Must(err)
	small, large := snapshotstest.RandomBytes(4, 4<<20), snapshotstest.RandomBytes(5, 40<<20)
	first, second := b.snapshot("web", "backup-1", small), b.snapshot("web", "backup-2", large)
	_, err = b.copyAndRecord(t.Context(), b.target("small"), first, ignoreProgress)
	b.Must(err)
	_, err = b.copyAndRecord(t.Context(), b.target("small"), second, ignoreProgress)
	if !errors.Is(err, repository.ErrFull) || snapshotstest.ErrorCode(targetError("x", err)) != api.Conflict {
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
	b.Must(err)
	disk := snapshotstest.RandomBytes(6, 80<<20)
	snap := b.snapshot("web", "backup-1", disk)
	ctx, cancel := context.WithCancel(t.Context())
	if _, err = b.copyAndRecord(ctx, b.target("nas"), snap, func(int64) { cancel() }); err != nil && !errors.Is(err, context.Canceled) {
		t.Errorf("stopped: %v", err)
	}
	_, err = b.copyAndRecord(t.Context(), b.target("nas"), snap, ignoreProgress)
	b.Must(err)
	b.expectBackup("nas", snap, disk)
}

// TestOpenWithRetypedKey checks that a retyped key, or one with trailing whitespace, opens a target
// and is stored in its original form.
func TestOpenWithRetypedKey(t *testing.T) {
	for _, keys := range [][2]string{{"ABCDE-FGHIJ-KLMNO-PQRST-UVWXY-Z", "abcde fghij klmno pqrst uvwxy z"}, {"our own", "our own \r\n"}} {
		url := "dir:" + t.TempDir()
		for _, key := range keys {
			b := newFixture(t)
			if _, err := b.AddPlace(t.Context(), api.BackupTargetOptions{Name: "nas", URL: url, Key: key}); err != nil {
				t.Errorf("%q: %v", key, err)
			} else if stored := b.target("nas").Key; stored != keys[0] {
				t.Errorf("%q was stored as %q", key, stored)
			}
		}
	}
}

// TestTargetLowAlarm checks that the alarm is raised while the next backup still fits and cleared
// when the limit is raised, and that writes beyond the limit fail.
func TestTargetLowAlarm(t *testing.T) {
	b := newFixture(t)
	options := api.BackupTargetOptions{Name: "nas", URL: "dir:" + t.TempDir(), LimitBytes: 10 << 20}
	_, err := b.AddPlace(t.Context(), options)
	b.Must(err)
	g := b.Host.Guests.NewGuest(specs.Spec{Name: "web", UUID: "web-uuid"})
	b.Host.Guests.Add(g)
	g.SetOwner("a", 1)
	worker, now := &targetWorker{Runner: b.Runner, retries: map[string]retryState{}}, time.Now()
	raised := func() bool {
		t.Helper()
		now = now.Add(targetSpaceInterval)
		worker.checkFreeSpace(t.Context(), b.target("nas"), now)
		b.Must(b.updateAlarms(now))
		b.Events.Journal.Flush()
		return slices.Contains(b.Events.ActiveAlarmKinds(), alarmTargetLow)
	}
	warned := 0
	for n := 0; err == nil; n++ {
		snap := b.snapshot("web", fmt.Sprint("backup-", n), snapshotstest.RandomBytes(uint64(n), 1<<20))
		if _, err = b.copyAndRecord(t.Context(), b.target("nas"), snap, ignoreProgress); err == nil && raised() {
			warned++
		}
		if n > 20 {
			t.Fatal("the target accepts backups beyond its size limit")
		}
	}
	if !errors.Is(err, repository.ErrFull) || warned == 0 || warned > 3 {
		t.Errorf("the alarm was active for %d backups, then: %v", warned, err)
	}
	targets, err := b.Places(t.Context())
	if err != nil || targets[0].LeftBytes == nil || *targets[0].LeftBytes > 1<<20 || targets[0].LimitBytes != 10<<20 {
		t.Errorf("targets: %+v, %v", targets, err)
	}
	options.LimitBytes = 100 << 20
	_, err = b.AddPlace(t.Context(), options)
	b.Must(err)
	if raised() {
		t.Error("the alarm is still active after the limit was raised")
	}
}
