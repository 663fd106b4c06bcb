package backup

import (
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"vmctl/node/api"
	"vmctl/node/events/eventstest"
	"vmctl/node/service"
	"vmctl/snapshot"
	"vmctl/snapshot/repository"
	"vmctl/vm"
)

// TestSnapshotSpaceAlarm checks that the alarm is raised while the next snapshot still fits, and
// cleared when space is freed.
func TestSnapshotSpaceAlarm(t *testing.T) {
	dir := t.TempDir()
	db := eventstest.OpenDB(t, filepath.Join(dir, "db"))
	t.Cleanup(func() { _ = db.Close() })
	desk := eventstest.NewFixture(t, db)
	s := &SnapshotManager{
		Commands:   &service.GuestCommands{Node: "a", StateDir: dir, DB: db, Log: slog.New(slog.DiscardHandler), Journal: desk.Journal},
		LocalStore: snapshot.NewLocalStore(filepath.Join(dir, "snapshots")), Alarms: desk.Alarms,
	}
	const total = 40 << 20
	left := int64(total)
	real := snapshotSpace
	snapshotSpace = func(string) (int64, int64, error) { return left, total, nil }
	defer func() { snapshotSpace = real }()
	if _, err := s.LocalStore.Open(t.Context()); err != nil {
		t.Fatal(err)
	}
	r, err := repository.Open(t.Context(), s.LocalStore.Backend(), repository.Options{})
	if err != nil {
		t.Fatal(err)
	}
	raised := func() bool {
		t.Helper()
		if err := s.updateSpaceAlarm(t.Context()); err != nil {
			t.Fatal(err)
		}
		desk.Journal.Flush()
		return slices.Contains(desk.ActiveAlarmKinds(), alarmSnapshotsLow)
	}
	for n := 0; left >= 5<<20; n++ {
		data := make([]byte, 5<<20)
		_, _ = rand.Read(data)
		w, err := r.BeginSnapshot(t.Context(), nil)
		if err != nil {
			t.Fatal(err)
		}
		if err := w.AddBlob("memory", data); err != nil {
			t.Fatal(err)
		}
		record, err := json.Marshal(snapshot.Record{ID: fmt.Sprint(n), VM: "web", Name: fmt.Sprint("n", n), Time: time.Now(), Spec: vm.Spec{Name: "web"}})
		if err != nil {
			t.Fatal(err)
		}
		if _, err := w.Commit(t.Context(), repository.SnapshotDescription{Guest: "web", Time: time.Now(), More: map[string]string{"record": string(record)}}); err != nil {
			t.Fatal(err)
		}
		left -= 5 << 20
		// At least one more snapshot must fit when the alarm is raised.
		if got, want := raised(), left <= 10<<20 && n > 0; got != want {
			t.Errorf("after %d snapshots, with %d MiB free: alarm raised %t", n+1, left>>20, got)
		}
	}
	if left = 30 << 20; raised() {
		t.Error("the alarm is still active after space was freed")
	}
}

// TestCloneRespectsSpaceReserve checks that a clone cannot use the free space reserved for other
// guests.
func TestCloneRespectsSpaceReserve(t *testing.T) {
	dir := t.TempDir()
	if err := unix.Mount("clone-test", dir, "tmpfs", 0, "size=1m"); err != nil {
		t.Fatal("cannot mount a tmpfs: ", err)
	}
	t.Cleanup(func() { _ = unix.Unmount(dir, 0) })
	r, err := repository.Init(t.Context(), &repository.DirectoryBackend{Path: t.TempDir()}, repository.Options{})
	if err != nil {
		t.Fatal(err)
	}
	w, err := r.BeginSnapshot(t.Context(), nil)
	if err == nil {
		err = w.AddStream(t.Context(), "disk.disk0", 4<<10, repository.BytesSource(make([]byte, 4<<10)), nil)
	}
	var committed repository.Snapshot
	if err == nil {
		committed, err = w.Commit(t.Context(), repository.SnapshotDescription{Guest: "web", Time: time.Now()})
	}
	if err != nil {
		t.Fatal(err)
	}
	snap := storedSnapshot{store: snapshot.NewStore(r)}
	snap.Key, snap.Disks = committed.ID, []snapshot.Disk{{Name: "disk0", Size: 4 << 10}}
	spec := vm.Spec{Name: "new", Disks: []vm.Disk{{Name: "disk0"}}}
	layout := vm.Layout{State: t.TempDir()}
	path := layout.DiskFile(spec.Disks[0], false).Path
	if err := errors.Join(os.MkdirAll(filepath.Dir(path), 0o700), os.WriteFile(path, nil, 0o600)); err != nil {
		t.Fatal(err)
	}
	s := &SnapshotManager{Commands: &service.GuestCommands{StateDir: dir}}
	fill := s.diskWriter(snap, spec, &api.SnapshotProgress{}, func(api.SnapshotProgress) {})
	if err := fill(t.Context(), layout); err != nil {
		t.Errorf("with enough free space: %v", err)
	}
	if err := os.WriteFile(filepath.Join(dir, "guests"), make([]byte, 1<<20-4<<10), 0o600); err != nil {
		t.Fatal(err)
	}
	if err := fill(t.Context(), layout); !errors.Is(err, vm.ErrNoSpace) {
		t.Errorf("without: %v", err)
	}
}
