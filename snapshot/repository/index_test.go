package repository

import (
	"os"
	"path/filepath"
	"testing"
)

// checkAllIndexed fails the test if a pack is in no index file.
func allIndexed(t *testing.T, place *Directory) {
	t.Helper()
	r := got(Open(t.Context(), place, Options{}))(t)
	must(t, r.load(t.Context()))
	if have, want := len(r.table.packs), len(files(t, place, packsDir)); have != want {
		t.Errorf("the index has %d of %d packs", have, want)
	}
}

// TestInterruptedTwice checks that a snapshot indexes the packs that it reuses from two interrupted
// writers, the second of which had adopted the first one's packs.
func TestCutOffTwice(t *testing.T) {
	t.Parallel()
	r, place := newRepository(t, Options{})
	disk := noise(1, 3<<20)
	for _, end := range []int64{1 << 20, 2 << 20} {
		w := got(r.Begin(t.Context(), nil))(t)
		must(t, w.Stream(t.Context(), "disk", end, BytesSource(disk[:end]), nil))
		must(t, w.packer.flush())
		must(t, w.Leave())
	}
	made := keep(t, r, nil, disk, nil)
	allIndexed(t, place)
	same(t, "on another host", content(t, got(Open(t.Context(), place, Options{}))(t), made), disk)
	keep(t, r, nil, disk, nil)
	if index := files(t, place, indexDir); len(index) != 1 {
		t.Errorf("packs are indexed again: %v", index)
	}
}

// TestIndexOfSeveralFiles checks that an index of several files, as a large snapshot has, survives
// a prune by the process that wrote it.
func TestIndexOfSeveralFiles(t *testing.T) {
	t.Parallel()
	r, place := newRepository(t, Options{})
	r.pack, r.index = frameSize, 1
	disk := noise(1, 3<<20)
	made := keep(t, r, nil, disk, nil)
	got(r.Prune(t.Context()))(t)
	allIndexed(t, place)
	same(t, "on another host", content(t, got(Open(t.Context(), place, Options{}))(t), made), disk)
}

// TestReadWithoutIndex checks that a read-only repository can be read without its index.
func TestReadWithoutIndex(t *testing.T) {
	t.Parallel()
	r, place := newRepository(t, Options{})
	disk := noise(1, 1<<20)
	made := keep(t, r, nil, disk, nil)
	must(t, os.RemoveAll(filepath.Join(place.Path, indexDir)))
	same(t, "the disk", content(t, got(Open(t.Context(), readOnly{place}, Options{}))(t), made), disk)
}
