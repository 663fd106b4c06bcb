package snapshot

import (
	"bytes"
	"errors"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"vmctl/snapshot/repository"
	"vmctl/vm/specs"
)

func TestNames(t *testing.T) {
	for name, good := range map[string]bool{
		"before-upgrade": true, "1.2_3": true, "": false, "..": false, "a/b": false, "a b": false, "-x": false, strings.Repeat("x", 64): false,
	} {
		if err := CheckName(name); (err == nil) != good {
			t.Errorf("%q: %v", name, err)
		}
	}
	at := time.Date(2026, 12, 24, 10, 30, 15, 0, time.UTC)
	var list []string
	taken := func(name string) bool { return slices.Contains(list, name) }
	for _, want := range []string{"20261224-103015", "20261224-103015-2", "20261224-103015-3"} {
		name := GenerateName("", at, taken)
		if name != want || CheckName(name) != nil {
			t.Errorf("%q, not %q", name, want)
		}
		list = append(list, name)
	}
}

// TestHostileRecords checks that a record is rejected if a name could escape its directory or if
// its disks differ from its spec.
func TestHostileRecords(t *testing.T) {
	record := func(name string, disks ...string) (r Record) {
		r.Name = name
		for _, d := range disks {
			r.Disks, r.Spec.Disks = append(r.Disks, Disk{Name: d}), append(r.Spec.Disks, specs.Disk{Name: d})
		}
		return r
	}
	lacks, other := record("a", "disk0", "disk1"), record("a", "disk0")
	lacks.Spec.Disks, other.Spec.Disks[0].Name = lacks.Spec.Disks[:1], "disk1"
	for _, bad := range []Record{record("a/b"), record("a", ".."), record("a", "../x"), record("a", "/x"), record("a", "x/y"), record("a", ""), lacks, other} {
		if errors.Join(bad.check(), bad.CheckDisksMatchSpec()) == nil {
			t.Errorf("an invalid record was accepted: %+v", bad)
		}
	}
	if good := record("a", "disk0", "data"); errors.Join(good.check(), good.CheckDisksMatchSpec()) != nil {
		t.Error(good.check(), good.CheckDisksMatchSpec())
	}
}

// TestUnderstatedDiskSize checks that a disk made of a few often repeated blocks cannot write past
// its declared size.
func TestUnderstatedDiskSize(t *testing.T) {
	store, err := NewLocalStore(filepath.Join(t.TempDir(), "place")).Open(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	w, err := store.repository.BeginSnapshot(t.Context(), nil)
	if err == nil {
		err = w.AddStream(t.Context(), diskPart+"disk0", 64<<20, repository.BytesSource(bytes.Repeat([]byte("bomb"), 16<<20)), nil)
	}
	stored, failed := w.Commit(t.Context(), repository.SnapshotDescription{})
	if err = errors.Join(err, failed); err != nil {
		t.Fatal(err)
	}
	for _, declared := range []int64{64 << 20, 1 << 20} {
		var end atomic.Int64
		err := store.RestoreDisk(t.Context(), stored.ID, "disk0", LimitRestoreTargetSize(highWaterMark{&end}, declared), func(int) {})
		if (err == nil) != (declared == 64<<20) || end.Load() > declared {
			t.Errorf("a disk declared as %d bytes was written up to offset %d: %v", declared, end.Load(), err)
		}
	}
}

// highWaterMark is a RestoreTarget that records the end of the furthest write.
type highWaterMark struct{ *atomic.Int64 }

func (f highWaterMark) WriteAt(p []byte, off int64) (int, error) {
	for now := f.Load(); off+int64(len(p)) > now && !f.CompareAndSwap(now, off+int64(len(p))); now = f.Load() {
	}
	return len(p), nil
}

// TestTree checks that the nearest remaining ancestor becomes the parent when snapshots are
// removed, and that the ancestry is limited.
func TestTree(t *testing.T) {
	var all []Snapshot
	for i, id := range []string{"a", "b", "c", "d"} {
		s := Snapshot{Record: Record{ID: id, VM: "guest", Time: time.Unix(int64(i), 0)}}
		if i > 0 {
			s.Before = all[i-1].SelfAndAncestorIDs()
		}
		all = append(all, s)
	}
	isIn := func(list []Snapshot) func(string) bool {
		return func(id string) bool { return slices.ContainsFunc(list, func(s Snapshot) bool { return s.ID == id }) }
	}
	last := all[3]
	if got := NearestAncestorID(isIn(all), last.Before); got != "c" {
		t.Errorf("the nearest ancestor of d is %q, want c", got)
	}
	left := slices.DeleteFunc(slices.Clone(all), func(s Snapshot) bool { return s.ID == "b" || s.ID == "c" })
	if got := NearestAncestorID(isIn(left), last.Before); got != "a" {
		t.Errorf("without b and c, the nearest ancestor of d is %q, want a", got)
	}
	if got := NearestAncestorID(isIn(nil), last.Before); got != "" {
		t.Errorf("without other snapshots, the nearest ancestor of d is %q, want none", got)
	}
	long := last
	for range 2 * maxAncestors {
		long.Before = long.SelfAndAncestorIDs()
	}
	if len(long.Before) != maxAncestors {
		t.Errorf("the record lists %d ancestors, want maxAncestors", len(long.Before))
	}
}
