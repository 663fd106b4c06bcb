//go:build long || !race

package repository

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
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
