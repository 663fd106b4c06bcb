package repository

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
)

var withCatalog = Options{Key: []byte("key"), MaintainCatalog: true}

// filesOf returns the names of a repository's files below the given directories.
func filesOf(t *testing.T, backend *DirectoryBackend, directories ...string) (names []string) {
	for _, directory := range directories {
		must(t, backend.List(t.Context(), directory, func(name string, _ int64) error { names = append(names, name); return nil }))
	}
	return names
}

// copyWithout copies a repository except for some files, and opens the copy as another host would.
func copyWithout(t *testing.T, backend *DirectoryBackend, absent ...string) (*Repository, *DirectoryBackend) {
	t.Helper()
	copied := &DirectoryBackend{Path: t.TempDir()}
	must(t, os.CopyFS(copied.Path, os.DirFS(backend.Path)))
	for _, name := range absent {
		must(t, os.Remove(filepath.Join(copied.Path, name)))
	}
	return got(Open(t.Context(), copied, withCatalog))(t), copied
}

// checkPruneRefused checks that a prune fails and removes no pack.
func checkPruneRefused(t *testing.T, r *Repository, backend *DirectoryBackend) {
	t.Helper()
	before := filesOf(t, backend, packsDir)
	if _, err := r.Prune(t.Context()); !errors.Is(err, ErrFilesMissing) {
		t.Errorf("prune: %v", err)
	}
	if after := filesOf(t, backend, packsDir); !slices.Equal(before, after) {
		t.Errorf("prune has left %d of %d packs", len(after), len(before))
	}
}

func checkAuditClean(t *testing.T, r *Repository) {
	t.Helper()
	if f := got(r.FindMissingData(t.Context(), true))(t); !f.IsClean() {
		t.Fatalf("the audit found %+v", f)
	}
}

// historyDisks returns the contents of four snapshots: a full one, a small change, no change, and
// unrelated content.
func historyDisks() [][]byte {
	changed := noise(1, 1<<20)
	changed[0]++
	return [][]byte{noise(1, 1<<20), changed, changed, noise(2, 1<<18)}
}

// createHistory stores a snapshot of each of historyDisks.
func createHistory(t *testing.T, r *Repository) (list []Snapshot, disks [][]byte) {
	disks = historyDisks()
	for _, disk := range disks {
		list = append(list, storeSnapshot(t, r, nil, disk, nil))
	}
	return list, disks
}

// TestCopyWithOnlyAnUnchangedSnapshot checks a partial copy that holds only the record and the
// catalog file of a snapshot that added no pack. Catalog and packs then agree, and only the
// snapshot's hash tree shows that files are missing.
func TestCopyWithOnlyAnUnchangedSnapshot(t *testing.T) {
	t.Parallel()
	r, backend := newRepository(t, withCatalog)
	disk := noise(1, 1<<20)
	storeSnapshot(t, r, nil, disk, nil)
	first := filesOf(t, backend, catalogDir, indexDir, packsDir, snapshotsDir)
	storeSnapshot(t, r, nil, disk, nil)
	other, copied := copyWithout(t, backend, first...)
	checkPruneRefused(t, other, copied)
}

func TestAnyMissingRecordIsNoticed(t *testing.T) {
	t.Parallel()
	r, backend := newRepository(t, withCatalog)
	list, disks := createHistory(t, r)
	for _, when := range []string{"before a prune", "after a prune"} {
		for i, s := range list {
			other, copied := copyWithout(t, backend, snapshotsDir+s.ID)
			if f := got(other.FindMissingData(t.Context(), false))(t); len(f.Missing) != 1 || f.Missing[0].ID != s.ID || f.Orphaned != 0 {
				t.Errorf("%s, without record %d: %+v", when, i, f)
			}
			storeSnapshot(t, other, nil, noise(9, 4096), nil) // a new backup does not hide the loss
			checkPruneRefused(t, other, copied)
			must(t, copied.Put(t.Context(), snapshotsDir+s.ID, got(backend.Get(t.Context(), snapshotsDir+s.ID, 0, maxRecordSize))(t)))
			got(other.Prune(t.Context()))(t)
			checkEqual(t, "once the record has arrived", readDisk(t, other, s), disks[i])
		}
		got(r.Prune(t.Context()))(t)
	}
	if files := filesOf(t, backend, catalogDir); len(files) != 1 {
		t.Errorf("a prune has left the catalog in %d files", len(files))
	}
}

func TestMissingPackIsNoticed(t *testing.T) {
	t.Parallel()
	r, backend := newRepository(t, withCatalog)
	createHistory(t, r)
	for _, pack := range filesOf(t, backend, packsDir) {
		other, copied := copyWithout(t, backend, pack)
		checkPruneRefused(t, other, copied)
		other, copied = copyWithout(t, backend, filesOf(t, backend, indexDir, catalogDir)...)
		must(t, os.Truncate(filepath.Join(copied.Path, pack), 100))
		checkPruneRefused(t, other, copied)
	}
	other, _ := copyWithout(t, backend, filesOf(t, backend, indexDir, catalogDir)...) // both can be rebuilt
	checkAuditClean(t, other)
}

func TestRepositoryWithoutCatalog(t *testing.T) {
	t.Parallel()
	old, backend := newRepository(t, Options{Key: withCatalog.Key})
	list, _ := createHistory(t, old)
	for i, residue := range map[int]bool{0: true, 3: false} {
		other, copied := copyWithout(t, backend, snapshotsDir+list[i].ID)
		if f := got(other.FindMissingData(t.Context(), false))(t); f.Orphaned == 0 || f.Residue != residue {
			t.Errorf("without record %d: %+v", i, f)
		}
		checkPruneRefused(t, other, copied)
	}
	r := got(Open(t.Context(), backend, withCatalog))(t)
	must(t, r.Remove(t.Context(), list[3].ID))
	if done := got(r.Prune(t.Context()))(t); done.Freed < 1<<18 {
		t.Errorf("after a removal the prune has freed %d bytes", done.Freed)
	}
	other, copied := copyWithout(t, backend, snapshotsDir+list[2].ID) // this snapshot has no blocks of its own
	checkPruneRefused(t, other, copied)
}

func TestAcceptedLoss(t *testing.T) {
	t.Parallel()
	r, backend := newRepository(t, withCatalog)
	list, disks := createHistory(t, r)
	other, _ := copyWithout(t, backend, snapshotsDir+list[3].ID)
	must(t, other.AcknowledgeMissingData(t.Context(), got(other.FindMissingData(t.Context(), true))(t)))
	for _, least := range []int64{1 << 18, 0} {
		if done := got(other.Prune(t.Context()))(t); done.Freed < least {
			t.Errorf("the prune freed only %d bytes", done.Freed)
		}
		checkAuditClean(t, other)
	}
	checkEqual(t, "another snapshot", readDisk(t, other, list[0]), disks[0])
}

// TestInterruptedWritersAreNoLoss checks that the packs of a suspended or crashed writer are not
// mistaken for the data of a missing record.
func TestInterruptedWritersAreNoLoss(t *testing.T) {
	t.Parallel()
	for _, crash := range []bool{false, true} {
		options := withCatalog
		options.Exclusive = true
		r, backend := newRepository(t, options)
		r.packTargetSize, r.process = 1<<16, "earlier"
		w := got(r.BeginSnapshot(t.Context(), nil))(t)
		must(t, w.AddStream(t.Context(), "disk", 1<<20, BytesSource(noise(1, 1<<20)), nil))
		must(t, w.packer.flush())
		if !crash {
			must(t, w.AbortKeepingPacks())
		}
		next := got(Open(t.Context(), backend, options))(t)
		storeSnapshot(t, next, nil, noise(2, 4096), nil) // indexes the abandoned packs
		checkAuditClean(t, next)
		if done := got(next.Prune(t.Context()))(t); done.Freed < 1<<20 {
			t.Errorf("crash %v: the prune freed only %d bytes", crash, done.Freed)
		}
		checkAuditClean(t, next)
	}
}

// fullBackend refuses every Put until a record is removed.
type fullBackend struct {
	Backend
	freed bool
}

func (p *fullBackend) Put(ctx context.Context, name string, data []byte) error {
	if !p.freed {
		return ErrFull
	}
	return p.Backend.Put(ctx, name, data)
}

func (p *fullBackend) Remove(ctx context.Context, name string) error {
	p.freed = p.freed || strings.HasPrefix(name, snapshotsDir)
	return p.Backend.Remove(ctx, name)
}

func TestRemovalInFullBackendIsCatalogued(t *testing.T) {
	t.Parallel()
	r, backend := newRepository(t, withCatalog)
	s := storeSnapshot(t, r, nil, noise(1, 4096), nil)
	must(t, got(Open(t.Context(), &fullBackend{Backend: backend}, withCatalog))(t).Remove(t.Context(), s.ID))
	checkAuditClean(t, r)
}

func FuzzCatalogFile(f *testing.F) {
	f.Add([]byte(`{"added":[{"id":"0123456789abcdef0123456789abcdef","parts":[{"name":"disk","size":1}]}],"packs":["","x"]}`))
	f.Add([]byte(`{"removed":[{"id":"../x"}]}`))
	f.Fuzz(func(t *testing.T, data []byte) {
		one, err := parseCatalogFile(bytes.Clone(data))
		if err != nil {
			if !errors.Is(err, ErrDamaged) {
				t.Fatal(err)
			}
			return
		}
		c := catalog{added: map[string]CatalogEntry{}, removed: map[string]CatalogEntry{}, packs: map[packID]bool{}, incomplete: map[string]bool{}}
		c.apply(&one)
		if again, err := json.Marshal(one); err == nil {
			got(parseCatalogFile(again))(t)
		}
	})
}
