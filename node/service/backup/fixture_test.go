package backup

import (
	"bytes"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/node/records"
	"vmctl/node/service/snapshots"
	"vmctl/node/service/snapshots/snapshotstest"
	"vmctl/node/service/status"
	"vmctl/node/service/storage"
	"vmctl/snapshot"
	"vmctl/store/shmtest"
	"vmctl/vm/host"
)

func TestMain(m *testing.M) { os.Exit(shmtest.RunTestsOnTmpfs(m)) }

// fixture is a standalone node with a snapshot store and no guests. It can neither create nor start guests.
type fixture struct {
	*snapshotstest.Host
	*Targets
	*Maintainer
	*Runner
	*Restorer
	*Tester
	t       *testing.T
	catalog *Catalog
	repos   *Repositories
}

func newFixture(t *testing.T) *fixture { return startAgent(t, snapshotstest.NewHost(t)) }

// startAgent returns the services of an agent that has just started on h.
func startAgent(t *testing.T, h *snapshotstest.Host) *fixture {
	b := &fixture{Host: h, t: t, catalog: NewCatalog(h.DB, h.Peers)}
	b.repos = NewRepositories(b.catalog, h.Local, nil, nil)
	snaps, jobs := snapshots.New(snapshots.NewStores(h.Base, h.DB, h.Local), h, ""), new(api.JobList)
	cloner := &snapshots.Cloner{Base: h.Base}
	b.Targets = NewTargets(h.Base, b.repos, &storage.Service{Base: h.Base}, &status.Service{Base: h.Base}, h)
	b.Maintainer = NewMaintainer(b.Targets)
	b.Runner = NewRunner(b.Targets, b.Maintainer, snaps, jobs)
	b.Restorer = NewRestorer(b.Targets, nil, nil, cloner, nil)
	restorer := &snapshots.Restorer{Base: h.Base}
	restorer.DB = h.DB
	b.Tester = NewTester(b.Targets, restorer, cloner, nil, nil, &host.CheckpointRAMBudget{}, jobs)
	return b
}

// userSnapshotName looks like the name of a backup snapshot, but denotes a snapshot that the user
// took.
const userSnapshotName = backupSnapshotPrefix + "20261224-103015"

// snapshot stores a local snapshot of a guest with the given disk content. The name says whether it is a backup's.
func (b *fixture) snapshot(vmName, name string, disk []byte, changes ...func(*snapshot.Record)) snapshot.Snapshot {
	b.t.Helper()
	markBackup := func(r *snapshot.Record) {
		r.Backup = strings.HasPrefix(name, backupSnapshotPrefix) && name != userSnapshotName
	}
	return b.Snapshot(vmName, name, disk, append(changes, markBackup)...)
}

func (b *fixture) target(name string) records.BackupTarget {
	b.t.Helper()
	p, err := b.catalog.target(name)
	b.Must(err)
	return p
}

// addDirectoryTarget adds a target in a temporary directory and returns the directory.
func (b *fixture) addDirectoryTarget(name string) string {
	b.t.Helper()
	dir := b.t.TempDir()
	_, err := b.AddPlace(b.t.Context(), api.BackupTargetOptions{Name: name, URL: "dir:" + dir, Key: "key"})
	b.Must(err)
	return dir
}

// backup copies a snapshot to a target.
func (b *fixture) backup(target string, snap snapshot.Snapshot) storedBackup {
	b.t.Helper()
	_, err := b.copyAndRecord(b.t.Context(), b.target(target), snap, ignoreProgress)
	b.Must(err)
	found, err := b.selectBackup(b.t.Context(), snap.VM, api.BackupRestoreOptions{ID: snap.ID, Place: target})
	b.Must(err)
	return found
}

// corrupt flips one bit in each file that matches the pattern.
func (b *fixture) corrupt(pattern ...string) {
	b.t.Helper()
	paths, err := filepath.Glob(filepath.Join(pattern...))
	b.Must(err)
	for _, path := range paths {
		data, err := os.ReadFile(path)
		b.Must(err)
		data[len(data)/2] ^= 1
		b.Must(os.WriteFile(path, data, 0o600))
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
	b.Must(err)
	for _, t := range list {
		if t.ID != snap.ID {
			continue
		}
		read := make(memFile, len(disk))
		b.Must(t.store.RestoreDisk(b.t.Context(), t.Key, "disk0", read, func(int) {}))
		if !bytes.Equal(read, disk) {
			b.t.Errorf("the disk content of %s differs in %s", snap.ID, target)
		}
		return
	}
	b.t.Errorf("%s is not in %s: %+v", snap.ID, target, list)
}

func ignoreProgress(int64) {}

// testTime returns a time in December 2026, where day 1 is a Monday.
func testTime(day, hour int) time.Time { return time.Date(2026, 12, 6+day, hour, 0, 0, 0, time.UTC) }

// otherSite returns a standalone node that uses dir as its target "nas".
func otherSite(t *testing.T, name, dir string) *fixture {
	h := snapshotstest.NewHost(t)
	h.Node = name
	b := startAgent(t, h)
	_, err := b.AddPlace(t.Context(), api.BackupTargetOptions{Name: "nas", URL: "dir:" + dir, Key: "key"})
	b.Must(err)
	return b
}

// ids returns the IDs of the backups in all targets, oldest first.
func (b *fixture) ids() string {
	list, _, err := b.listTargets(b.t.Context(), "")
	b.Must(err)
	var ids []string
	for _, t := range list {
		ids = append(ids, t.ID)
	}
	return strings.Join(ids, " ")
}
