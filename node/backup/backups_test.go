package backup

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/johannesboyne/gofakes3"
	"github.com/johannesboyne/gofakes3/backend/s3mem"

	"vmctl/node/api"
	"vmctl/node/cluster"
	"vmctl/node/events/eventstest"
	"vmctl/node/guest"
	"vmctl/node/records"
	"vmctl/node/replication"
	"vmctl/node/service"
	"vmctl/node/state"
	"vmctl/snapshot"
	"vmctl/snapshot/repository"
	"vmctl/store/shmtest"
	"vmctl/vm"
)

func TestMain(m *testing.M) { os.Exit(shmtest.RunTestsOnTmpfs(m)) }

// fixture is a node with a snapshot store and no guests.
type fixture struct {
	*Manager
	t    *testing.T
	desk *eventstest.Fixture
	dir  string
}

func newFixture(t *testing.T) *fixture {
	dir := t.TempDir()
	db := eventstest.OpenDB(t, filepath.Join(dir, "db"))
	t.Cleanup(func() { _ = db.Close() })
	desk, log := eventstest.NewFixture(t, db), slog.New(slog.DiscardHandler)
	layout := func(id string) vm.Layout { return vm.NewLayout(dir, dir, dir, id) }
	host := &guest.NodeDeps{Planner: guest.NewStartPlanner("a"), State: state.NodeDeps{Name: "a", Layout: layout, DB: db, Log: log}, Secondary: &replication.SecondaryService{}, Primary: &replication.PrimaryDeps{}}
	beside := &service.GuestCommands{Node: "a", StateDir: dir, DB: db, Log: log, Journal: desk.Journal, Guests: guest.NewManager(host), Members: cluster.NewMembers(db, "a")}
	b := &fixture{t: t, desk: desk, dir: dir, Manager: &Manager{
		Commands: beside, Alarms: desk.Alarms, Catalog: &Catalog{DB: db, TriggerPeerSync: func() {}},
		Snapshots: &SnapshotManager{Commands: beside, LocalStore: snapshot.NewLocalStore(filepath.Join(dir, "snapshots")), Peer: &PeerSnapshotStore{Reachable: func() []string { return nil }}},
	}}
	return b
}

func (b *fixture) must(err error) {
	b.t.Helper()
	if err != nil {
		b.t.Fatal(err)
	}
}

func randomBytes(seed uint64, length int) []byte {
	data := make([]byte, length)
	_, _ = rand.NewChaCha8([32]byte{byte(seed)}).Read(data)
	return data
}

// userSnapshotName looks like the name of a backup snapshot, but denotes a snapshot that the user
// took.
const userSnapshotName = backupSnapshotPrefix + "20261224-103015"

// snapshot stores a local snapshot of a guest with the given disk content.
func (b *fixture) snapshot(vmName, name string, disk []byte, changes ...func(*snapshot.Record)) snapshot.Snapshot {
	b.t.Helper()
	store, err := b.Snapshots.LocalStore.Open(b.t.Context())
	b.must(err)
	raw, err := repository.Open(b.t.Context(), b.Snapshots.LocalStore.Backend(), repository.Options{})
	b.must(err)
	w, err := raw.BeginSnapshot(b.t.Context(), nil)
	b.must(err)
	b.must(w.AddStream(b.t.Context(), "disk.disk0", int64(len(disk)), repository.BytesSource(disk), nil))
	about := snapshot.Record{
		ID: strings.ToUpper(vmName + name), VM: vmName + "-uuid", Name: name, Node: "a", Time: time.Now(), Bytes: int64(len(disk)), Backup: strings.HasPrefix(name, backupSnapshotPrefix) && name != userSnapshotName,
		Spec: vm.Spec{Name: vmName}, Disks: []snapshot.Disk{{Name: "disk0", Size: int64(len(disk))}},
	}
	for _, change := range changes {
		change(&about)
	}
	record, err := json.Marshal(about)
	b.must(err)
	committed, err := w.Commit(b.t.Context(), repository.SnapshotDescription{Guest: vmName, Time: time.Now(), More: map[string]string{"record": string(record)}})
	b.must(err)
	snap, err := store.Get(b.t.Context(), committed.ID)
	b.must(err)
	return snap
}

func (b *fixture) target(name string) records.BackupTarget {
	b.t.Helper()
	p, err := b.Catalog.target(name)
	b.must(err)
	return p
}

// addDirectoryTarget adds a target in a temporary directory and returns the directory.
func (b *fixture) addDirectoryTarget(name string) string {
	b.t.Helper()
	dir := b.t.TempDir()
	_, err := b.AddPlace(b.t.Context(), api.BackupTargetOptions{Name: name, URL: "dir:" + dir, Key: "key"})
	b.must(err)
	return dir
}

// backup copies a snapshot to a target.
func (b *fixture) backup(target string, snap snapshot.Snapshot) storedBackup {
	b.t.Helper()
	_, err := b.copyAndRecord(b.t.Context(), b.target(target), snap, ignoreProgress)
	b.must(err)
	found, err := b.selectBackup(b.t.Context(), snap.VM, api.BackupRestoreOptions{ID: snap.ID, Place: target})
	b.must(err)
	return found
}

// addGuest adds a stopped guest that this node owns.
func (b *fixture) addGuest(name string) *guest.Guest {
	g := b.Commands.Guests.NewGuest(vm.Spec{Name: name, UUID: name + "-uuid"})
	g.SetOwner("a", 1)
	b.Commands.Guests.Add(g)
	return g
}

// corrupt flips one bit in each file that matches the pattern.
func (b *fixture) corrupt(pattern ...string) {
	b.t.Helper()
	paths, err := filepath.Glob(filepath.Join(pattern...))
	b.must(err)
	for _, path := range paths {
		data, err := os.ReadFile(path)
		b.must(err)
		data[len(data)/2] ^= 1
		b.must(os.WriteFile(path, data, 0o600))
	}
}

func ignoreWork(api.BackupProgress) {}

// memFile is an in-memory io.WriterAt that receives restored disks.
type memFile []byte

func (f memFile) WriteAt(p []byte, off int64) (int, error) { return copy(f[off:], p), nil }

// expectBackup checks that the target holds the snapshot with the given disk content.
func (b *fixture) expectBackup(target string, snap snapshot.Snapshot, disk []byte) {
	b.t.Helper()
	list, err := b.listTarget(b.t.Context(), b.target(target))
	b.must(err)
	for _, t := range list {
		if t.ID != snap.ID {
			continue
		}
		read := make(memFile, len(disk))
		b.must(t.store.RestoreDisk(b.t.Context(), t.Key, "disk0", read, func(int) {}))
		if !bytes.Equal(read, disk) {
			b.t.Errorf("the disk content of %s differs in %s", snap.ID, target)
		}
		return
	}
	b.t.Errorf("%s is not in %s: %+v", snap.ID, target, list)
}

func ignoreProgress(int64) {}

func errorCode(err error) api.Code {
	if err == nil {
		return ""
	}
	return api.AsError(err).Code
}

// TestDirectoryTarget checks that a directory can be added as a new target and from another node,
// and that invalid targets are rejected.
func TestDirectoryTarget(t *testing.T) {
	b, other := newFixture(t), newFixture(t)
	dir := t.TempDir()
	add := func(on *fixture, name, url, key string) (api.BackupTarget, error) {
		return on.AddPlace(t.Context(), api.BackupTargetOptions{Name: name, URL: url, Key: key})
	}
	added, err := add(b, "nas", "dir:"+dir, "")
	b.must(err)
	if !added.New || added.Key == "" || !added.Sealed || added.Reason != "" {
		t.Errorf("adding a new target returned %+v", added)
	}
	disk := randomBytes(1, 3<<20)
	snap := b.snapshot("web", "first", disk)
	_, err = b.copyAndRecord(t.Context(), b.target("nas"), snap, ignoreProgress)
	b.must(err)
	b.expectBackup("nas", snap, disk)
	full := t.TempDir()
	b.must(os.WriteFile(filepath.Join(full, "mine"), nil, 0o600))
	for _, bad := range []struct {
		name, url, key string
		code           api.Code
		wantText       string
	}{
		{"nas", "dir:" + dir, "", api.Usage, "no key was given"},
		{"nas", "dir:" + dir, "guess", api.Usage, "encrypted with a different key"},
		{"gone", "dir:" + filepath.Join(dir, "nowhere"), "", api.NotFound, "no directory"},
		{"full", "dir:" + full, "", api.Conflict, "other files, such as mine"},
		{"here", "dir:here", "", api.Usage, "must be an absolute path"},
		{"ftp", "ftp://x", "", api.Usage, "not a valid backup target"},
		{"../x", "dir:" + dir, "", api.Usage, "not a valid target name"},
	} {
		if _, err := add(other, bad.name, bad.url, bad.key); errorCode(err) != bad.code || !strings.Contains(fmt.Sprint(err), bad.wantText) {
			t.Errorf("%s at %s: %v", bad.name, bad.url, err)
		}
	}
	again, err := add(other, "nas", "dir:"+dir, added.Key+"\n")
	b.must(err)
	if again.New || again.Key != "" || again.Backups != 1 {
		t.Errorf("adding a target with existing backups returned %+v", again)
	}
	list, err := other.Manager.Backups(t.Context(), "web")
	b.must(err)
	if len(list.Backups) != 1 || list.Backups[0].ID != snap.ID {
		t.Errorf("the other node finds %+v", list)
	}
	b.must(other.RemovePlace(t.Context(), "nas"))
	if places, err := other.Places(t.Context()); err != nil || len(places) > 0 {
		t.Errorf("targets after the removal: %+v, %v", places, err)
	}
	b.expectBackup("nas", snap, disk)
}

// startS3 starts an S3 server on loopback. The server returns 503 while unavailable is set.
func startS3(t *testing.T) (url string, unavailable *atomic.Bool) {
	t.Helper()
	unavailable = &atomic.Bool{}
	handler := gofakes3.New(s3mem.New()).Server()
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if unavailable.Load() {
			http.Error(w, "away", http.StatusServiceUnavailable)
			return
		}
		handler.ServeHTTP(w, r)
	}))
	t.Cleanup(server.Close)
	return server.URL, unavailable
}

// TestBucketMustExist checks that adding a target does not create its bucket, so a mistyped name
// fails.
func TestBucketMustExist(t *testing.T) {
	b := newFixture(t)
	url, _ := startS3(t)
	options := api.BackupTargetOptions{Name: "cloud", URL: "s3:" + url + "/site/x", AccessKey: "a", SecretKey: "b", Region: "us-east-1"}
	if _, err := b.AddPlace(t.Context(), options); errorCode(err) != api.Unreachable || !strings.Contains(err.Error(), "there is no bucket") {
		t.Fatalf("no bucket: %v", err)
	}
	made, err := repository.NewS3Backend(repository.S3BackendOptions{URL: options.URL, AccessKey: "a", SecretKey: "b", Region: "us-east-1"})
	b.must(err)
	b.must(made.InitLayout(t.Context(), nil))
	added, err := b.AddPlace(t.Context(), options)
	b.must(err)
	encoded, err := json.Marshal(added)
	b.must(err)
	if strings.Contains(string(encoded), "secret") || !added.New {
		t.Errorf("added: %s", encoded)
	}
	disk := randomBytes(2, 2<<20)
	snap := b.snapshot("web", "first", disk)
	_, err = b.copyAndRecord(t.Context(), b.target("cloud"), snap, ignoreProgress)
	b.must(err)
	b.expectBackup("cloud", snap, disk)
}

// TestDiskUnpluggedDuringCopy checks that the snapshot stays pending and is copied when the disk
// returns.
func TestDiskUnpluggedDuringCopy(t *testing.T) {
	b := newFixture(t)
	dir := filepath.Join(t.TempDir(), "usb")
	b.must(os.Mkdir(dir, 0o700))
	_, err := b.AddPlace(t.Context(), api.BackupTargetOptions{Name: "usb", URL: "dir:" + dir})
	b.must(err)
	disk := randomBytes(3, 20<<20)
	snap := b.snapshot("web", "backup-1", disk)
	b.must(b.queueCopy(t.Context(), snap.VM, "usb", snap))
	pulled := false
	_, err = b.copyAndRecord(t.Context(), b.target("usb"), snap, func(read int64) {
		if !pulled && read > 0 {
			pulled = true
			b.must(os.Rename(dir, dir+"-pulled"))
			b.must(os.Mkdir(dir, 0o700)) // the empty mount point
		}
	})
	if !pulled {
		t.Fatalf("the copy reported no progress before its commit: %v", err)
	}
	if !errors.Is(err, repository.ErrUnreachable) {
		t.Fatalf("with the disk unplugged: got %v, want ErrUnreachable", err)
	}
	if left, err := os.ReadDir(dir); err != nil || len(left) > 0 {
		t.Errorf("files were written to the empty mount point: %v, %v", left, err)
	}
	waiting := func() records.BackupStatus {
		list, err := b.Catalog.guestStatuses(snap.VM)
		b.must(err)
		if len(list) != 1 {
			t.Fatalf("the catalog has %+v", list)
		}
		return list[0]
	}
	if r := waiting(); r.Waiting != snap.ID || !strings.Contains(r.Failure, "away") || !r.Last.IsZero() {
		t.Errorf("while the disk is unplugged: %+v", r)
	}
	b.must(os.Remove(dir))
	b.must(os.Rename(dir+"-pulled", dir))
	_, err = b.copyAndRecord(t.Context(), b.target("usb"), snap, ignoreProgress)
	b.must(err)
	b.expectBackup("usb", snap, disk)
	if r := waiting(); r.Waiting != "" || r.Failure != "" || r.LastID != snap.ID {
		t.Errorf("after the disk is plugged in again: %+v", r)
	}
}

// TestRotatingDisks checks that two disks with the same key can alternate at one target path.
func TestRotatingDisks(t *testing.T) {
	b := newFixture(t)
	dir := filepath.Join(t.TempDir(), "usb")
	b.must(os.Mkdir(dir, 0o700))
	options := api.BackupTargetOptions{Name: "usb", URL: "dir:" + dir, Key: "of both"}
	_, err := b.AddPlace(t.Context(), options)
	b.must(err)
	disk := randomBytes(10, 2<<20)
	snap := b.snapshot("web", "first", disk)
	_, err = b.copyAndRecord(t.Context(), b.target("usb"), snap, ignoreProgress)
	b.must(err)
	b.must(os.Rename(dir, dir+"-monday"))
	b.must(os.Mkdir(dir, 0o700))
	if _, err := b.listTarget(t.Context(), b.target("usb")); !errors.Is(err, repository.ErrUnreachable) {
		t.Errorf("with no disk plugged in: %v", err)
	}
	if added, err := b.AddPlace(t.Context(), options); err != nil || !added.New {
		t.Errorf("the second disk: %+v, %v", added, err)
	}
	_, err = b.copyAndRecord(t.Context(), b.target("usb"), snap, ignoreProgress)
	b.must(err)
	b.expectBackup("usb", snap, disk)
	b.must(os.Rename(dir, dir+"-friday"))
	b.must(os.Rename(dir+"-monday", dir))
	later := b.snapshot("web", "later", disk)
	_, err = b.copyAndRecord(t.Context(), b.target("usb"), later, ignoreProgress)
	b.must(err)
	fresh := newFixture(t)
	_, err = fresh.AddPlace(t.Context(), options)
	b.must(err)
	fresh.expectBackup("usb", snap, disk)
	fresh.expectBackup("usb", later, disk)
}

// TestShutdownDoesNotWaitForTarget checks that an unresponsive target cannot delay shutdown, which
// would pause guests.
func TestShutdownDoesNotWaitForTarget(t *testing.T) {
	var jobs sync.WaitGroup
	answer := make(chan struct{})
	jobs.Go(func() { <-answer })
	began := time.Now()
	waitForShutdown(&jobs)
	if took := time.Since(began); took < shutdownTimeout || took > time.Second+shutdownTimeout {
		t.Errorf("waited for %v", took)
	}
	close(answer)
	waitForShutdown(&jobs)
}

// TestStaleBackupSnapshotsAreRemoved checks that only the newest backup snapshot, pending snapshots
// and the user's snapshots remain.
func TestStaleBackupSnapshotsAreRemoved(t *testing.T) {
	b := newFixture(t)
	for _, name := range []string{"nas", "usb"} {
		_, err := b.AddPlace(t.Context(), api.BackupTargetOptions{Name: name, URL: "dir:" + t.TempDir()})
		b.must(err)
	}
	b.snapshot("web", userSnapshotName, randomBytes(7, 1<<20))
	pending := b.snapshot("web", "backup-1", randomBytes(8, 1<<20))
	b.must(b.queueCopy(t.Context(), pending.VM, "usb", pending))
	for n := 2; n < 5; n++ {
		_, err := b.copyAndRecord(t.Context(), b.target("nas"), b.snapshot("web", fmt.Sprintf("backup-%d", n), randomBytes(9, 1<<20)), ignoreProgress)
		b.must(err)
	}
	store, err := b.Snapshots.LocalStore.Open(t.Context())
	b.must(err)
	list, err := store.List(t.Context())
	b.must(err)
	var left []string
	for _, snap := range list {
		left = append(left, snap.Name)
	}
	if got := strings.Join(left, " "); got != userSnapshotName+" backup-1 backup-4" {
		t.Errorf("remaining snapshots: %s", got)
	}
}
