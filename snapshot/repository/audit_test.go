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

var withCatalog = Options{Key: []byte("key"), Catalog: true}

// filesOf returns the names of a repository's files below the given directories.
func filesOf(t *testing.T, place *Directory, directories ...string) (names []string) {
	for _, directory := range directories {
		must(t, place.List(t.Context(), directory, func(name string, _ int64) error { names = append(names, name); return nil }))
	}
	return names
}

// copyWithout copies a repository except for some files, and opens the copy as another host would.
func copyWithout(t *testing.T, place *Directory, absent ...string) (*Repository, *Directory) {
	t.Helper()
	copied := &Directory{Path: t.TempDir()}
	must(t, os.CopyFS(copied.Path, os.DirFS(place.Path)))
	for _, name := range absent {
		must(t, os.Remove(filepath.Join(copied.Path, name)))
	}
	return got(Open(t.Context(), copied, withCatalog))(t), copied
}

// checkPruneRefused checks that a prune fails and removes no pack.
func refusesPrune(t *testing.T, r *Repository, place *Directory) {
	t.Helper()
	before := filesOf(t, place, packsDir)
	if _, err := r.Prune(t.Context()); !errors.Is(err, ErrMissing) {
		t.Errorf("prune: %v", err)
	}
	if after := filesOf(t, place, packsDir); !slices.Equal(before, after) {
		t.Errorf("prune has left %d of %d packs", len(after), len(before))
	}
}

func isClean(t *testing.T, r *Repository) {
	t.Helper()
	if f := got(r.Audit(t.Context(), true))(t); !f.Clean() {
		t.Fatalf("the audit finds %+v", f)
	}
}

// createHistory creates four snapshots: a full one, a small change, no change, and unrelated
// content.
func history(t *testing.T, r *Repository) (list []Snapshot, disks [][]byte) {
	changed := noise(1, 1<<20)
	changed[0]++
	disks = [][]byte{noise(1, 1<<20), changed, changed, noise(2, 1<<18)}
	for _, disk := range disks {
		list = append(list, keep(t, r, nil, disk, nil))
	}
	return list, disks
}

func TestAnyMissingRecordIsNoticed(t *testing.T) {
	t.Parallel()
	r, place := newRepository(t, withCatalog)
	list, disks := history(t, r)
	for _, when := range []string{"before a prune", "after a prune"} {
		for i, s := range list {
			other, copied := copyWithout(t, place, snapshotsDir+s.ID)
			if f := got(other.Audit(t.Context(), false))(t); len(f.Missing) != 1 || f.Missing[0].ID != s.ID || f.Orphaned != 0 {
				t.Errorf("%s, without record %d: %+v", when, i, f)
			}
			keep(t, other, nil, noise(9, 4096), nil) // a new backup does not hide the loss
			refusesPrune(t, other, copied)
			must(t, copied.Put(t.Context(), snapshotsDir+s.ID, got(place.Get(t.Context(), snapshotsDir+s.ID, 0, mostRecord))(t)))
			got(other.Prune(t.Context()))(t)
			same(t, "once the record has arrived", content(t, other, s), disks[i])
		}
		got(r.Prune(t.Context()))(t)
	}
	if files := filesOf(t, place, catalogDir); len(files) != 1 {
		t.Errorf("a prune has left the catalog in %d files", len(files))
	}
}

func TestMissingPackIsNoticed(t *testing.T) {
	t.Parallel()
	r, place := newRepository(t, withCatalog)
	history(t, r)
	for _, pack := range filesOf(t, place, packsDir) {
		other, copied := copyWithout(t, place, pack)
		refusesPrune(t, other, copied)
		other, copied = copyWithout(t, place, filesOf(t, place, indexDir, catalogDir)...)
		must(t, os.Truncate(filepath.Join(copied.Path, pack), 100))
		refusesPrune(t, other, copied)
	}
	other, _ := copyWithout(t, place, filesOf(t, place, indexDir, catalogDir)...) // both can be rebuilt
	isClean(t, other)
}

func TestRepositoryWithoutCatalog(t *testing.T) {
	t.Parallel()
	old, place := newRepository(t, Options{Key: withCatalog.Key})
	list, _ := history(t, old)
	for i, residue := range map[int]bool{0: true, 3: false} {
		other, copied := copyWithout(t, place, snapshotsDir+list[i].ID)
		if f := got(other.Audit(t.Context(), false))(t); f.Orphaned == 0 || f.Residue != residue {
			t.Errorf("without record %d: %+v", i, f)
		}
		refusesPrune(t, other, copied)
	}
	r := got(Open(t.Context(), place, withCatalog))(t)
	must(t, r.Remove(t.Context(), list[3].ID))
	if done := got(r.Prune(t.Context()))(t); done.Freed < 1<<18 {
		t.Errorf("after a removal the prune has freed %d bytes", done.Freed)
	}
	other, copied := copyWithout(t, place, snapshotsDir+list[2].ID) // this snapshot has no blocks of its own
	refusesPrune(t, other, copied)
}

func TestAcceptedLoss(t *testing.T) {
	t.Parallel()
	r, place := newRepository(t, withCatalog)
	list, disks := history(t, r)
	other, _ := copyWithout(t, place, snapshotsDir+list[3].ID)
	must(t, other.Accept(t.Context(), got(other.Audit(t.Context(), true))(t)))
	for _, least := range []int64{1 << 18, 0} {
		if done := got(other.Prune(t.Context()))(t); done.Freed < least {
			t.Errorf("%d bytes are freed", done.Freed)
		}
		isClean(t, other)
	}
	same(t, "another snapshot", content(t, other, list[0]), disks[0])
}

// TestInterruptedWritersAreNoLoss checks that the packs of a suspended or crashed writer are not
// mistaken for the data of a missing record.
func TestInterruptedWritersAreNoLoss(t *testing.T) {
	t.Parallel()
	for _, crash := range []bool{false, true} {
		options := withCatalog
		options.Alone = true
		r, place := newRepository(t, options)
		r.pack, r.process = 1<<16, "earlier"
		w := got(r.Begin(t.Context(), nil))(t)
		must(t, w.Stream(t.Context(), "disk", 1<<20, BytesSource(noise(1, 1<<20)), nil))
		must(t, w.packer.flush())
		if !crash {
			must(t, w.Leave())
		}
		next := got(Open(t.Context(), place, options))(t)
		keep(t, next, nil, noise(2, 4096), nil) // indexes the abandoned packs
		isClean(t, next)
		if done := got(next.Prune(t.Context()))(t); done.Freed < 1<<20 {
			t.Errorf("crash %v: %d bytes are freed", crash, done.Freed)
		}
		isClean(t, next)
	}
}

// fullBackend refuses every Put until a record is removed.
type noRoom struct {
	Place
	freed bool
}

func (p *noRoom) Put(ctx context.Context, name string, data []byte) error {
	if !p.freed {
		return ErrFull
	}
	return p.Place.Put(ctx, name, data)
}

func (p *noRoom) Remove(ctx context.Context, name string) error {
	p.freed = p.freed || strings.HasPrefix(name, snapshotsDir)
	return p.Place.Remove(ctx, name)
}

func TestRemovalInFullPlaceIsListed(t *testing.T) {
	t.Parallel()
	r, place := newRepository(t, withCatalog)
	s := keep(t, r, nil, noise(1, 4096), nil)
	must(t, got(Open(t.Context(), &noRoom{Place: place}, withCatalog))(t).Remove(t.Context(), s.ID))
	isClean(t, r)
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
		c := catalog{added: map[string]Entry{}, removed: map[string]Entry{}, packs: map[packID]bool{}, incomplete: map[string]bool{}}
		c.apply(&one)
		if again, err := json.Marshal(one); err == nil {
			got(parseCatalogFile(again))(t)
		}
	})
}
