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

	"vmctl/store/durable"
	"vmctl/store/sparse"
)

// files returns the paths of a backend's files below a directory.
func files(t testing.TB, backend *DirectoryBackend, below string) (paths []string) {
	t.Helper()
	must(t, backend.List(t.Context(), below, func(name string, _ int64) error {
		paths = append(paths, filepath.Join(backend.Path, name))
		return nil
	}))
	return paths
}

// readOnly is a backend on a read-only file system.
type readOnly struct{ *DirectoryBackend }

func (readOnly) Put(context.Context, string, []byte) error { return syscall.EROFS }
func (readOnly) Remove(context.Context, string) error      { return syscall.EROFS }

// TestBackendIsUnmounted checks that all operations fail with ErrUnreachable while a disk is
// unmounted, and that nothing is written into the mount point.
func TestBackendIsUnmounted(t *testing.T) {
	t.Parallel()
	r, backend := newRepository(t, Options{})
	disk := noise(1, 4<<20)
	s := storeSnapshot(t, r, nil, disk, nil)
	w := got(r.BeginSnapshot(t.Context(), &s))(t)
	must(t, w.AddStream(t.Context(), "disk", 4<<20, BytesSource(noise(2, 4<<20)), nil))
	must(t, os.Rename(backend.Path, backend.Path+".away"))
	must(t, os.Mkdir(backend.Path, 0o700)) // the mount point
	if _, err := w.Commit(t.Context(), SnapshotDescription{}); !errors.Is(err, ErrUnreachable) {
		t.Errorf("commit: %v", err)
	}
	_ = w.Abort()
	if _, err := r.BeginSnapshot(t.Context(), nil); !errors.Is(err, ErrUnreachable) {
		t.Errorf("begin: %v", err)
	}
	if _, err := r.Snapshots(t.Context()); !errors.Is(err, ErrUnreachable) {
		t.Errorf("list: %v", err)
	}
	if _, err := Open(t.Context(), backend, Options{}); !errors.Is(err, ErrUnreachable) {
		t.Errorf("open: %v", err)
	}
	if left := got(os.ReadDir(backend.Path))(t); len(left) > 0 {
		t.Errorf("written into the mount point: %v", left)
	}
	must(t, os.Remove(backend.Path))
	must(t, os.Rename(backend.Path+".away", backend.Path))
	checkEqual(t, "when it is back", readDisk(t, r, s), disk)
	storeSnapshot(t, r, &s, disk, sparse.Ranges{})
}

func TestDirectoryLeavesReserve(t *testing.T) {
	t.Parallel()
	r, backend := newRepository(t, Options{})
	s := storeSnapshot(t, r, nil, noise(1, 1<<20), nil)
	backend.ReservedFreeBytes = 1 << 60
	w := got(r.BeginSnapshot(t.Context(), &s))(t)
	must(t, w.AddStream(t.Context(), "disk", 1<<20, BytesSource(noise(2, 1<<20)), nil))
	if _, err := w.Commit(t.Context(), SnapshotDescription{}); !errors.Is(err, ErrFull) {
		t.Errorf("commit: %v", err)
	}
	must(t, w.Abort())
	must(t, r.Remove(t.Context(), s.ID))
	if done, err := r.Prune(t.Context()); err != nil || done.Packs != 1 {
		t.Errorf("prune without free space: %+v %v", done, err)
	}
}

func diskUsage(t testing.TB, dir string) (sum int64) {
	t.Helper()
	must(t, filepath.WalkDir(dir, func(path string, _ os.DirEntry, _ error) error {
		if info, err := os.Stat(path); err == nil && info.Mode().IsRegular() {
			sum += info.Size()
		}
		return nil
	}))
	return sum
}

func TestPathTraversalIsRejected(t *testing.T) {
	t.Parallel()
	r, backend := newRepository(t, Options{})
	for _, name := range []string{"../x", "/etc/x", "packs/../../x", ""} {
		if err := backend.Put(t.Context(), name, nil); err == nil {
			t.Errorf("Put accepted %q", name)
		}
		if _, err := backend.Get(t.Context(), name, 0, 1); err == nil {
			t.Errorf("Get accepted %q", name)
		}
	}
	w := got(r.BeginSnapshot(t.Context(), nil))(t)
	defer w.Abort()
	for _, name := range []string{"", ".", "..", "a/b", "a\\b", "a\nb", strings.Repeat("a", 200)} {
		if err := w.AddBlob(name, nil); err == nil {
			t.Errorf("AddBlob accepted the name %q", name)
		}
		data := got(json.Marshal(Snapshot{Parts: []SnapshotPart{{Name: name}}}))(t)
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
	good := appendFrame(nil, frame{stored: 100, compressed: true, blocks: []block{{Hash{1}, 4096}, {Hash{2}, 10}}})
	f.Add(good)
	f.Add(good[:len(good)-1])
	f.Add([]byte{0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 1, 1, 1})
	f.Fuzz(func(t *testing.T, data []byte) {
		type indexTable = table
		table := &indexTable{}
		if table.add(indexEntry{packID{1}, 1 << 20, data}, "", true) != nil {
			if len(table.blocks) > 0 || len(table.packs) > 0 {
				t.Error("a rejected entry left blocks or packs in the table")
			}
			return
		}
		again := table.indexEntry(0)
		other := new(indexTable)
		must(t, other.add(again, "", true))
		if len(other.blocks) != len(table.blocks) {
			t.Errorf("%d blocks round-tripped to %d", len(table.blocks), len(other.blocks))
		}
		for i := range table.blocks {
			if l := table.location(i); l.at+l.length > l.raw || l.frameID.at+int64(l.stored) > 1<<20 {
				t.Errorf("a block is out of range: %+v", l)
			}
		}
	})
}

func FuzzIndex(f *testing.F) {
	f.Add(appendIndexEntry(nil, indexEntry{packID{1}, 1000, []byte("directory")}))
	f.Fuzz(func(t *testing.T, data []byte) {
		packs, err := parseIndex(data)
		if err != nil {
			return
		}
		var again []byte
		for _, p := range packs {
			again = appendIndexEntry(again, p)
		}
		if len(again) > len(data) {
			t.Errorf("%d bytes were re-encoded as %d", len(data), len(again))
		}
	})
}

func FuzzRecord(f *testing.F) {
	f.Add([]byte(`{"guest":"web","parts":[{"name":"disk","size":10,"root":"` + strings.Repeat("0", 48) + `"}]}`))
	f.Fuzz(func(t *testing.T, data []byte) {
		s, err := parseRecord(newID(), data)
		for _, p := range s.Parts {
			if err == nil && (!isValidPartName(p.Name) || p.Size < 0) {
				t.Errorf("an invalid part was accepted: %+v", p)
			}
		}
	})
}

func FuzzHeader(f *testing.F) {
	f.Add([]byte(`{"format":"vmctl repository","version":1,"block":65536}`))
	f.Fuzz(func(t *testing.T, data []byte) {
		if h, err := parseHeader(data); err == nil && (h.Block < minBlockSize || h.Block > maxBlockSize) {
			t.Errorf("an invalid header was accepted: %+v", h)
		}
	})
}

// FuzzCorruptFile checks that corrupting any file of a small repository never makes a read return
// wrong data.
func FuzzCorruptFile(f *testing.F) {
	r, backend := newRepository(f, Options{})
	disk := noise(1, 3*blockSize)
	s := storeSnapshot(f, r, nil, disk, nil)
	for i := range 4 {
		f.Add(uint8(i), []byte("x"), uint16(3))
	}
	start := backend.Path
	f.Fuzz(func(t *testing.T, which uint8, data []byte, at uint16) {
		root := filepath.Join(t.TempDir(), "place")
		copyTree(t, start, root)
		backend := &DirectoryBackend{Path: root, Files: durable.FileSystem{}}
		paths := slices.Concat(files(t, backend, packsDir), files(t, backend, indexDir), files(t, backend, snapshotsDir))
		path := paths[int(which)%len(paths)]
		old := got(os.ReadFile(path))(t)
		from := int(at) % len(old)
		must(t, os.WriteFile(path, slices.Concat(old[:from], data, old[min(len(old), from+len(data)):]), 0o600))
		r := got(Open(t.Context(), backend, Options{}))(t)
		stream, err := r.OpenStream(t.Context(), s.ID, "disk")
		if err == nil {
			read, err := io.ReadAll(io.NewSectionReader(stream, 0, stream.Size()))
			if err == nil && stream.Size() == int64(len(disk)) && !bytes.Equal(read, disk) {
				t.Error("the read returned wrong data without an error")
			}
		}
		if _, err := r.Check(t.Context(), true); err != nil && !errors.Is(err, ErrDamaged) {
			t.Errorf("a check: %v", err)
		}
	})
}

// badSector is a backend in which one byte of one file is unreadable.
type badSector struct {
	Backend
	path string
	at   int64
}

func (b badSector) Get(ctx context.Context, name string, offset, length int64) ([]byte, error) {
	if strings.HasSuffix(b.path, name) && offset <= b.at && b.at < offset+length {
		return nil, &os.PathError{Op: "read", Path: b.path, Err: syscall.EIO}
	}
	return b.Backend.Get(ctx, name, offset, length)
}

// TestBadSectorInReadahead checks that a bad sector within a readahead loses only the frame that
// contains it.
func TestBadSectorInReadahead(t *testing.T) {
	t.Parallel()
	r, backend := newRepository(t, Options{})
	storeSnapshot(t, r, nil, noise(1, 4<<20), nil)
	r.backend = badSector{backend, files(t, backend, packsDir)[0], 5 << 19}
	if found := got(r.Check(t.Context(), true))(t); found.Damaged-found.Healed != frameSize/blockSize {
		t.Errorf("Check found %+v", found)
	}
}
