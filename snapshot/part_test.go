package snapshot

import (
	"bytes"
	"context"
	"errors"
	"io"
	"os"
	"path/filepath"
	"testing"
	"time"

	"vmctl/snapshot/memory"
	"vmctl/snapshot/repository"
	"vmctl/store/seedtest"
	"vmctl/vm"
)

var partRandom = seedtest.New()

// denseReader is content without holes that counts the bytes read.
type solid struct {
	data []byte
	read int
}

func (s *solid) ReadAt(p []byte, off int64) (int, error) {
	s.read += len(p)
	return bytes.NewReader(s.data).ReadAt(p, off)
}

func (s *solid) Data(from int64) (start, end int64, err error) {
	if from >= int64(len(s.data)) {
		return 0, 0, io.EOF
	}
	return from, int64(len(s.data)), nil
}

// bufferTarget is a Target in memory.
type back []byte

func (b back) WriteAt(p []byte, off int64) (int, error) { return copy(b[off:], p), nil }

// TestUnchangedDiskIsNotRead checks that a snapshot of a stopped guest reads a disk only if the
// fingerprint of its file has changed or is unknown.
func TestDiskThatNobodyTouched(t *testing.T) {
	shelf, err := NewLocal(filepath.Join(t.TempDir(), "snapshots")).Shelf(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	disk := make([]byte, 1<<20)
	last := ""
	for i, c := range []struct {
		stamp   string
		written bool // since the previous snapshot
		reads   bool
	}{{"", true, true}, {"a", false, true}, {"a", false, false}, {"b", true, true}, {"b", false, false}, {"", false, true}} {
		if c.written {
			disk[partRandom.IntN(len(disk))]++
		}
		source := &solid{data: disk}
		taking := Taking{
			Record: Record{
				ID: string(rune('A' + i)), VM: "guest", Name: "one", Time: time.Now(), Disks: []Disk{{"disk0", int64(len(disk))}}, Files: []string{c.stamp},
				Spec: vm.Spec{Disks: []vm.Disk{{Name: "disk0"}}},
			},
			Earlier: []string{last}, Same: func() error { return nil }, Plain: func(int) Plain { return source },
		}
		taking.Changed = func(ctx context.Context, disk int, earlier string) (repository.Extents, error) {
			return shelf.Untouched(ctx, taking.Record, disk, earlier)
		}
		made, err := shelf.Put(t.Context(), taking, func(int64) {})
		if err != nil {
			t.Fatal(err)
		}
		if reads := source.read > 0; reads != c.reads {
			t.Errorf("%d: %d bytes were read", i, source.read)
		}
		has := make(back, len(disk))
		if err := shelf.Disk(t.Context(), made.Key, "disk0", has, func(int) {}); err != nil || !bytes.Equal(has, disk) {
			t.Errorf("%d: the snapshot has another disk: %v", i, err)
		}
		last = made.ID
	}
}

// TestPartialMemoryNeedsBase checks that a partial copy of memory cannot be stored once its base
// snapshot is gone.
func TestPartWithoutItsRest(t *testing.T) {
	shelf, err := NewLocal(filepath.Join(t.TempDir(), "snapshots")).Shelf(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	const size = 1 << 20
	put := func(id, since string, content *memory.Content) (Snapshot, error) {
		return shelf.Put(t.Context(), Taking{
			Record: Record{ID: id, VM: "guest", Name: id, Time: time.Now(), Memory: true}, Same: func() error { return nil }, Memory: content, Since: since,
		}, func(int64) {})
	}
	path := filepath.Join(t.TempDir(), "ram")
	if err := os.WriteFile(path, make([]byte, size), 0o600); err != nil {
		t.Fatal(err)
	}
	image, err := memory.Open(path, size)
	if err != nil {
		t.Fatal(err)
	}
	defer image.Close()
	take := func(id string, since *memory.Baseline) (*memory.Content, *memory.Baseline) {
		spool, err := memory.NewSpool(image, memory.Untracked(image.Pages()), memory.SpoolOptions{Baseline: since})
		if err != nil {
			t.Fatal(err)
		}
		content, baseline, err := spool.Finish(id)
		if err != nil {
			t.Fatal(err)
		}
		return content, baseline
	}
	all, baseline := take("first", nil)
	first, err := put("first", "", all)
	if err != nil {
		t.Fatal(err)
	}
	some, _ := take("second", baseline)
	if _, err := put("second", "first", some); err != nil {
		t.Error(err)
	}
	if !shelf.Remembers(t.Context(), "guest", "first") || shelf.Remembers(t.Context(), "other", "first") {
		t.Error("it is not known that the first one has memory")
	}
	if err := shelf.Remove(t.Context(), first.Key); err != nil {
		t.Fatal(err)
	}
	if _, err := put("third", "first", some); !errors.Is(err, memory.ErrPart) {
		t.Errorf("the rest is gone: %v", err)
	}
	if err := errors.Join(all.Close(), some.Close()); err != nil {
		t.Error(err)
	}
}
