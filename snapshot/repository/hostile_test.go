package repository

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"

	"vmctl/snapshot/durable"
)

// files returns the paths of a backend's files below a directory.
func files(t testing.TB, place *Directory, below string) (paths []string) {
	t.Helper()
	must(t, place.List(t.Context(), below, func(name string, _ int64) error {
		paths = append(paths, filepath.Join(place.Path, name))
		return nil
	}))
	return paths
}

// readOnly is a backend on a read-only file system.
type readOnly struct{ *Directory }

func (readOnly) Put(context.Context, string, []byte) error { return syscall.EROFS }
func (readOnly) Remove(context.Context, string) error      { return syscall.EROFS }

// TestBackendIsUnmounted checks that all operations fail with ErrUnreachable while a disk is
// unmounted, and that nothing is written into the mount point.
func TestPlaceIsPulledAway(t *testing.T) {
	t.Parallel()
	r, place := newRepository(t, Options{})
	disk := noise(1, 4<<20)
	s := keep(t, r, nil, disk, nil)
	w := got(r.Begin(t.Context(), &s))(t)
	must(t, w.Stream(t.Context(), "disk", 4<<20, BytesSource(noise(2, 4<<20)), nil))
	must(t, os.Rename(place.Path, place.Path+".away"))
	must(t, os.Mkdir(place.Path, 0o700)) // the mount point
	if _, err := w.Commit(t.Context(), Description{}); !errors.Is(err, ErrAway) {
		t.Errorf("commit: %v", err)
	}
	_ = w.Abort()
	if _, err := r.Begin(t.Context(), nil); !errors.Is(err, ErrAway) {
		t.Errorf("begin: %v", err)
	}
	if _, err := r.Snapshots(t.Context()); !errors.Is(err, ErrAway) {
		t.Errorf("list: %v", err)
	}
	if _, err := Open(t.Context(), place, Options{}); !errors.Is(err, ErrAway) {
		t.Errorf("open: %v", err)
	}
	if left := got(os.ReadDir(place.Path))(t); len(left) > 0 {
		t.Errorf("written into the mount point: %v", left)
	}
	must(t, os.Remove(place.Path))
	must(t, os.Rename(place.Path+".away", place.Path))
	same(t, "when it is back", content(t, r, s), disk)
	keep(t, r, &s, disk, Extents{})
}

func TestRoomIsLeftForOthers(t *testing.T) {
	t.Parallel()
	r, place := newRepository(t, Options{})
	s := keep(t, r, nil, noise(1, 1<<20), nil)
	place.Spare = 1 << 60
	w := got(r.Begin(t.Context(), &s))(t)
	must(t, w.Stream(t.Context(), "disk", 1<<20, BytesSource(noise(2, 1<<20)), nil))
	if _, err := w.Commit(t.Context(), Description{}); !errors.Is(err, ErrFull) {
		t.Errorf("commit: %v", err)
	}
	must(t, w.Abort())
	must(t, r.Remove(t.Context(), s.ID))
	if done, err := r.Prune(t.Context()); err != nil || done.Packs != 1 {
		t.Errorf("a prune where there is no room: %+v %v", done, err)
	}
}

func used(t testing.TB, dir string) (sum int64) {
	t.Helper()
	must(t, filepath.WalkDir(dir, func(path string, _ os.DirEntry, _ error) error {
		if info, err := os.Stat(path); err == nil && info.Mode().IsRegular() {
			sum += info.Size()
		}
		return nil
	}))
	return sum
}

func TestNamesThatLeadOut(t *testing.T) {
	t.Parallel()
	r, place := newRepository(t, Options{})
	for _, name := range []string{"../x", "/etc/x", "packs/../../x", ""} {
		if err := place.Put(t.Context(), name, nil); err == nil {
			t.Errorf("%q was put", name)
		}
		if _, err := place.Get(t.Context(), name, 0, 1); err == nil {
			t.Errorf("%q was read", name)
		}
	}
	w := got(r.Begin(t.Context(), nil))(t)
	defer w.Abort()
	for _, name := range []string{"", ".", "..", "a/b", "a\\b", "a\nb", strings.Repeat("a", 200)} {
		if err := w.Blob(name, nil); err == nil {
			t.Errorf("a part has the name %q", name)
		}
		data := got(json.Marshal(Snapshot{Parts: []Part{{Name: name}}}))(t)
		if _, err := parseRecord(newID(), data); !errors.Is(err, ErrDamaged) {
			t.Errorf("a record with a part %q: %v", name, err)
		}
	}
	for _, id := range []string{"", "../x", strings.Repeat("g", 32)} {
		if _, err := r.Get(t.Context(), id); !errors.Is(err, ErrNotFound) {
			t.Errorf("snapshot %q: %v", id, err)
		}
	}
}

func FuzzDirectory(f *testing.F) {
	good := appendFrame(nil, frame{stored: 100, packed: true, blocks: []block{{Hash{1}, 4096}, {Hash{2}, 10}}})
	f.Add(good)
	f.Add(good[:len(good)-1])
	f.Add([]byte{0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 1, 1, 1})
	f.Fuzz(func(t *testing.T, data []byte) {
		type indexTable = table
		table := &indexTable{}
		if table.add(indexed{packID{1}, 1 << 20, data}, "", true) != nil {
			if len(table.blocks) > 0 || len(table.packs) > 0 {
				t.Error("something is left of a bad one")
			}
			return
		}
		again := table.indexed(0)
		other := new(indexTable)
		must(t, other.add(again, "", true))
		if len(other.blocks) != len(table.blocks) {
			t.Errorf("%d blocks have become %d", len(table.blocks), len(other.blocks))
		}
		for i := range table.blocks {
			if l := table.location(i); l.at+l.length > l.raw || l.frameID.at+int64(l.stored) > 1<<20 {
				t.Errorf("a block is at %+v", l)
			}
		}
	})
}

func FuzzIndex(f *testing.F) {
	f.Add(appendIndexed(nil, indexed{packID{1}, 1000, []byte("directory")}))
	f.Fuzz(func(t *testing.T, data []byte) {
		packs, err := parseIndex(data)
		if err != nil {
			return
		}
		var again []byte
		for _, p := range packs {
			again = appendIndexed(again, p)
		}
		if len(again) > len(data) {
			t.Errorf("%d bytes have become %d", len(data), len(again))
		}
	})
}

func FuzzRecord(f *testing.F) {
	f.Add([]byte(`{"guest":"web","parts":[{"name":"disk","size":10,"root":"` + strings.Repeat("0", 48) + `"}]}`))
	f.Fuzz(func(t *testing.T, data []byte) {
		s, err := parseRecord(newID(), data)
		for _, p := range s.Parts {
			if err == nil && (!goodName(p.Name) || p.Size < 0) {
				t.Errorf("a part is %+v", p)
			}
		}
	})
}

func FuzzHeader(f *testing.F) {
	f.Add([]byte(`{"format":"vmctl repository","version":1,"block":65536}`))
	f.Fuzz(func(t *testing.T, data []byte) {
		if h, err := parseHeader(data); err == nil && (h.Block < minBlock || h.Block > maxBlock) {
			t.Errorf("the header is %+v", h)
		}
	})
}

// FuzzCorruptFile checks that corrupting any file of a small repository never makes a read return
// wrong data.
func FuzzPlace(f *testing.F) {
	r, place := newRepository(f, Options{})
	disk := noise(1, 3*blockSize)
	s := keep(f, r, nil, disk, nil)
	for i := range 4 {
		f.Add(uint8(i), []byte("x"), uint16(3))
	}
	start := place.Path
	f.Fuzz(func(t *testing.T, which uint8, data []byte, at uint16) {
		root := filepath.Join(t.TempDir(), "place")
		copyTree(t, start, root)
		place := &Directory{Path: root, Files: durable.Files{}}
		paths := slices.Concat(files(t, place, packsDir), files(t, place, indexDir), files(t, place, snapshotsDir))
		path := paths[int(which)%len(paths)]
		old := got(os.ReadFile(path))(t)
		from := int(at) % len(old)
		must(t, os.WriteFile(path, slices.Concat(old[:from], data, old[min(len(old), from+len(data)):]), 0o600))
		r := got(Open(t.Context(), place, Options{}))(t)
		stream, err := r.OpenStream(t.Context(), s.ID, "disk")
		if err == nil {
			read, err := io.ReadAll(io.NewSectionReader(stream, 0, stream.Size()))
			if err == nil && stream.Size() == int64(len(disk)) && !bytes.Equal(read, disk) {
				t.Error("something else was read")
			}
		}
		if _, err := r.Check(t.Context(), true); err != nil && !errors.Is(err, ErrDamaged) {
			t.Errorf("a check: %v", err)
		}
	})
}
