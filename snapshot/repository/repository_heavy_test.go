//go:build long || !race

package repository

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"path/filepath"
	"sync/atomic"
	"testing"

	"vmctl/store/sparse"
)

func TestStoreAndRead(t *testing.T) {
	t.Parallel()
	for _, key := range []string{"", "a key"} {
		t.Run("key="+key, func(t *testing.T) {
			r, backend := newRepository(t, Options{Key: []byte(key)})
			disk := make([]byte, 40<<20+123)
			copy(disk[1<<20:], noise(1, 18<<20))
			copy(disk[len(disk)-100:], noise(2, 100))
			first := storeSnapshot(t, r, nil, disk, nil)
			changed := bytes.Clone(disk)
			copy(changed[5<<20+10:], "changed")
			second := storeSnapshot(t, r, &first, changed, sparse.Ranges{sparse.Between(5<<20+10, 5<<20+17)})
			if second.Added > 1<<20 {
				t.Errorf("7 changed bytes have added %d", second.Added)
			}
			fresh := got(Open(t.Context(), backend, Options{Key: []byte(key + "\n")}))(t)
			for _, r := range []*Repository{r, fresh} {
				checkEqual(t, "the first", readDisk(t, r, first), disk)
				checkEqual(t, "the second", readDisk(t, r, second), changed)
				checkEqual(t, "the spec", got(r.ReadBlob(t.Context(), second.ID, "spec"))(t), fmt.Append(nil, "a guest of ", len(disk)))
			}
			all := got(fresh.Snapshots(t.Context()))(t)
			if len(all) != 2 || all[0].ID != first.ID || all[1].ID != second.ID {
				t.Errorf("unexpected snapshots: %v", all)
			}
			must(t, r.Remove(t.Context(), first.ID))
			t.Logf("%+v", got(r.Prune(t.Context()))(t))
			checkEqual(t, "the second, after a prune", readDisk(t, fresh, second), changed)
			must(t, r.Remove(t.Context(), second.ID))
			t.Logf("%+v", got(r.Prune(t.Context()))(t))
			left := 0
			must(t, filepath.WalkDir(backend.Path, func(path string, entry os.DirEntry, err error) error {
				if entry.Type().IsRegular() {
					left++
				}
				return err
			}))
			if left != 3 {
				t.Errorf("the empty repository has %d files, want 3", left)
			}
		})
	}
}

// TestCopyReadsWhatIsNew checks that copying snapshots into an encrypted repository reads only the
// blocks that it lacks.
func TestCopyReadsWhatIsNew(t *testing.T) {
	t.Parallel()
	local, _ := newRepository(t, Options{})
	backup, _ := newRepository(t, Options{Key: []byte("key")})
	disk := append(noise(1, 20<<20), make([]byte, 20<<20+7)...)
	for _, change := range []struct {
		at   int
		read int64 // most bytes that the copy may read
	}{{0, 20<<20 + blockSize}, {30 << 20, blockSize}, {5 << 20, blockSize}} {
		copy(disk[change.at:], "changed")
		s := storeSnapshot(t, local, nil, disk, nil)
		w := got(backup.BeginSnapshot(t.Context(), nil))(t)
		must(t, w.AddStream(t.Context(), "disk", int64(len(disk)), got(local.OpenStream(t.Context(), s.ID, "disk"))(t), nil))
		copied := got(w.Commit(t.Context(), s.SnapshotDescription))(t)
		if w.BytesRead() > change.read {
			t.Errorf("%d bytes were read, want at most %d", w.BytesRead(), change.read)
		}
		checkEqual(t, "the copy", readDisk(t, backup, copied), disk)
	}
}

func TestChangedAndWriteTo(t *testing.T) {
	t.Parallel()
	r, _ := newRepository(t, Options{})
	random := rand.New(rand.NewPCG(5, 6))
	disk := append(noise(1, 18<<20), make([]byte, 20<<20)...)
	old := storeSnapshot(t, r, nil, disk, nil)
	before := got(r.OpenStream(t.Context(), old.ID, "disk"))(t)
	for _, size := range []int{len(disk), len(disk) - 5, len(disk) + 9<<20, 3 << 20, 100} {
		next := make([]byte, size)
		copy(next, disk)
		for range random.IntN(4) {
			copy(next[random.IntN(size):], noise(random.Uint64(), 80))
			at := random.IntN(size)
			clear(next[at:min(size, at+200<<10)])
		}
		s := storeSnapshot(t, r, nil, next, nil)
		stream := got(r.OpenStream(t.Context(), s.ID, "disk"))(t)
		changed := got(stream.DiffExtents(before))(t)
		// Writing only the changed extents must turn the old disk into the new one.
		file := got(os.CreateTemp(t.TempDir(), ""))(t)
		defer file.Close()
		got(file.Write(disk))(t)
		must(t, file.Truncate(int64(size)))
		must(t, stream.WriteTo(zeroFillTarget{file}, changed))
		checkEqual(t, fmt.Sprint("a disk of ", size), got(os.ReadFile(file.Name()))(t), next)
		sum := int64(0)
		for _, e := range changed {
			sum += e.End - e.Start
		}
		if size == len(disk) && sum > 4<<20 {
			t.Errorf("%d bytes are reported as changed", sum)
		}
	}
}

// zeroFillTarget implements PunchHole by writing zeroes, like a file system without holes.
type zeroFillTarget struct{ *os.File }

func (p zeroFillTarget) PunchHole(off, length int64) error {
	_, err := p.WriteAt(make([]byte, length), off)
	return err
}

// TestCopyWithoutEmptyDirectories checks that a repository stays usable after a copy that dropped
// its empty directories, as S3 tools do.
func TestCopyWithoutEmptyDirectories(t *testing.T) {
	t.Parallel()
	r, backend := newRepository(t, Options{})
	s := storeSnapshot(t, r, nil, noise(1, 1<<20), nil)
	for _, dir := range []string{"packs", "index", "work"} {
		for _, path := range got(filepath.Glob(filepath.Join(backend.Path, dir, "?")))(t) {
			_ = os.Remove(path) // succeeds only if empty
		}
	}
	must(t, os.RemoveAll(filepath.Join(backend.Path, "work")))
	r = got(Open(t.Context(), backend, Options{}))(t)
	storeSnapshot(t, r, &s, noise(2, 20<<20), nil)
	checkEqual(t, "the first", readDisk(t, r, s), noise(1, 1<<20))
}

// TestParentRemovedDuringPrune checks a race with a prune that has found an unreferenced pack. An
// active writer relies on the pack and commits. A second writer uses that snapshot as its parent,
// and the parent is removed before the prune lists the snapshots again. The second snapshot must be
// intact.
func TestParentRemovedDuringPrune(t *testing.T) {
	t.Parallel()
	r, backend := newRepository(t, Options{})
	disk := append(noise(1, 4<<20), make([]byte, 20<<20)...) // more than one leaf node
	gone := storeSnapshot(t, r, nil, disk, nil)
	must(t, r.Remove(t.Context(), gone.ID))
	first := got(r.BeginSnapshot(t.Context(), nil))(t)
	must(t, first.AddStream(t.Context(), "disk", int64(len(disk)), BytesSource(disk), nil))

	hooks := &hookedBackend{Backend: backend}
	pruner := got(Open(t.Context(), hooks, Options{}))(t)
	var next *SnapshotWriter
	works, snapshots := 0, 0
	hooks.list = func(prefix string) {
		switch prefix {
		case workDir:
			if works++; works == 2 { // after the prune has marked the packs for deletion
				gone = got(first.Commit(t.Context(), SnapshotDescription{}))(t)
			}
		case snapshotsDir:
			if snapshots++; snapshots == 3 { // after the prune's initial listing and its first markLive
				next = got(r.BeginSnapshot(t.Context(), &gone))(t)
				must(t, next.AddStream(t.Context(), "disk", int64(len(disk)), BytesSource(disk), sparse.Ranges{}))
				must(t, r.Remove(t.Context(), gone.ID))
			}
		}
	}
	if done := got(pruner.Prune(t.Context()))(t); done.Packs == 0 || next == nil {
		t.Fatalf("the prune did not follow the intended scenario: %+v", done)
	}
	last := got(next.Commit(t.Context(), SnapshotDescription{}))(t)
	checkEqual(t, "the disk", readDisk(t, got(Open(t.Context(), backend, Options{}))(t), last), disk)
}

// TestSuspend checks that the next writer reuses the packs of a suspended writer, and that a prune
// removes packs that were not reused.
func TestSuspend(t *testing.T) {
	t.Parallel()
	for _, key := range []string{"", "key"} {
		r, backend := newRepository(t, Options{Key: []byte(key)})
		disk := noise(1, 3*packSize+packSize/2)
		cut := func() {
			w := got(r.BeginSnapshot(t.Context(), nil))(t)
			must(t, w.AddStream(t.Context(), "disk", int64(len(disk)), BytesSource(disk), nil))
			must(t, w.AbortKeepingPacks())
			must(t, w.AbortKeepingPacks())
		}
		cut()
		if all := got(r.Snapshots(t.Context()))(t); len(all) > 0 {
			t.Fatalf("an incomplete snapshot is listed: %+v", all)
		}
		again := got(Open(t.Context(), backend, Options{Key: []byte(key)}))(t)
		made := storeSnapshot(t, again, nil, disk, nil)
		if made.Added > packSize {
			t.Errorf("%d bytes were added again", made.Added)
		}
		checkEqual(t, "what was left", readDisk(t, again, made), disk)
		must(t, again.Remove(t.Context(), made.ID))
		got(again.Prune(t.Context()))(t)
		cut()
		if done := got(again.Prune(t.Context()))(t); done.Freed < 2*packSize {
			t.Errorf("the prune freed too little: %+v", done)
		}
	}
}

// countingTarget is a DeltaRestoreTarget that counts the bytes written to its file.
type countingTarget struct {
	fileSource
	written *atomic.Int64
}

func (r countingTarget) WriteAt(p []byte, off int64) (int, error) {
	r.written.Add(int64(len(p)))
	return r.File.WriteAt(p, off)
}

func (r countingTarget) HasData(from, end int64) (bool, error) {
	run, err := r.NextDataRange(from)
	if errors.Is(err, io.EOF) {
		return false, nil
	}
	return run.Start < end, err
}

func (r countingTarget) PunchHole(off, length int64) error {
	return zeroFillTarget{r.File}.PunchHole(off, length)
}

// TestSyncTo checks that WriteDifferencesTo restores a modified file and writes only the blocks
// that differ.
func TestSyncTo(t *testing.T) {
	r, _ := newRepository(t, Options{})
	random := rand.New(rand.NewPCG(8, 9))
	disk := append(noise(1, 9<<20), make([]byte, 9<<20+12345)...)
	s := storeSnapshot(t, r, nil, disk, nil)
	stream := got(r.OpenStream(t.Context(), s.ID, "disk"))(t)
	for round := range 6 {
		file := got(os.CreateTemp(t.TempDir(), ""))(t)
		defer file.Close()
		has, changed := bytes.Clone(disk), sparse.Ranges{}
		for range 1 + random.IntN(5) {
			at := int64(random.IntN(len(disk) - 80))
			copy(has[at:], noise(random.Uint64(), 80))
			changed = changed.Union(sparse.Ranges{sparse.Between(at, at+80)})
		}
		must(t, file.Truncate(int64(len(has))))
		for at := 0; at < len(has); at += 4096 { // leave holes
			if part := has[at:min(at+4096, len(has))]; !bytes.Equal(part, zeroes[:len(part)]) {
				got(file.WriteAt(part, int64(at)))(t)
			}
		}
		if round%2 == 0 {
			changed = nil
		}
		to := countingTarget{fileSource{file}, &atomic.Int64{}}
		must(t, stream.WriteDifferencesTo(to, changed))
		checkEqual(t, "the file", got(os.ReadFile(file.Name()))(t), disk)
		if n := to.written.Load(); n > 10*blockSize {
			t.Errorf("%d bytes were written", n)
		}
	}
	empty := got(os.CreateTemp(t.TempDir(), ""))(t)
	defer empty.Close()
	must(t, empty.Truncate(int64(len(disk))))
	must(t, stream.WriteDifferencesTo(countingTarget{fileSource{empty}, &atomic.Int64{}}, nil))
	checkEqual(t, "a new file", got(os.ReadFile(empty.Name()))(t), disk)
}
