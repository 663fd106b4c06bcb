package repository

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"vmctl/store/shmtest"
	"vmctl/store/sparse"
)

func TestMain(m *testing.M) {
	UseCheapKDF()
	os.Exit(shmtest.RunTestsOnTmpfs(m))
}

func must(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func got[T any](value T, err error) func(t testing.TB) T {
	return func(t testing.TB) T {
		t.Helper()
		must(t, err)
		return value
	}
}

// noise returns deterministic, incompressible data.
func noise(seed uint64, length int) []byte {
	data := make([]byte, length)
	_, _ = rand.NewChaCha8([32]byte{0: byte(seed), 1: byte(seed >> 8), 2: byte(seed >> 16), 31: 7}).Read(data)
	return data
}

func newRepository(t testing.TB, options Options) (*Repository, *DirectoryBackend) {
	t.Helper()
	backend := &DirectoryBackend{Path: filepath.Join(t.TempDir(), "place")}
	return got(Init(t.Context(), backend, options))(t), backend
}

// storeSnapshot stores a snapshot of one disk.
func storeSnapshot(t testing.TB, r *Repository, parent *Snapshot, disk []byte, changed sparse.Ranges) Snapshot {
	t.Helper()
	w := got(r.BeginSnapshot(t.Context(), parent))(t)
	must(t, w.AddStream(t.Context(), "disk", int64(len(disk)), BytesSource(disk), changed))
	must(t, w.AddBlob("spec", fmt.Append(nil, "a guest of ", len(disk))))
	return got(w.Commit(t.Context(), SnapshotDescription{Guest: "web", Time: time.Now()}))(t)
}

func readDisk(t testing.TB, r *Repository, s Snapshot) []byte {
	t.Helper()
	return got(readStream(got(r.OpenStream(t.Context(), s.ID, "disk"))(t), nil))(t)
}

// readStream reads a whole stream, into buf if that is large enough. It uses a single ReadAt,
// because every read of a block hashes the block again.
func readStream(stream *SnapshotStreamReader, buf []byte) ([]byte, error) {
	data := slices.Grow(buf[:0], int(stream.Size()))[:stream.Size()]
	_, err := stream.ReadAt(data, 0)
	return data, err
}

func checkEqual(t testing.TB, what string, have, want []byte) {
	t.Helper()
	if !bytes.Equal(have, want) {
		t.Fatalf("%s: %d bytes differ from %d", what, len(have), len(want))
	}
}

// TestCopyWithin checks that copying a stream within a repository does not deadlock with a single
// worker thread.
func TestCopyWithin(t *testing.T) {
	t.Parallel()
	r, backend := newRepository(t, Options{})
	s := storeSnapshot(t, r, nil, noise(1, 9<<20), nil)
	r = got(Open(t.Context(), backend, Options{Threads: 1}))(t)
	stream := got(r.OpenStream(t.Context(), s.ID, "disk"))(t)
	w := got(r.BeginSnapshot(t.Context(), nil))(t)
	must(t, w.AddStream(t.Context(), "disk", stream.Size(), denseSource{stream, stream.Size()}, nil))
	if s = got(w.Commit(t.Context(), SnapshotDescription{}))(t); s.Added > 0 {
		t.Errorf("a copy has added %d bytes", s.Added)
	}
}

func TestWrongKey(t *testing.T) {
	t.Parallel()
	_, backend := newRepository(t, Options{Key: []byte("right")})
	for _, key := range []string{"", "wrong"} {
		if _, err := Open(t.Context(), backend, Options{Key: []byte(key)}); !errors.Is(err, ErrWrongKey) {
			t.Errorf("with key %q: %v", key, err)
		}
	}
	_, backend = newRepository(t, Options{})
	if _, err := Open(t.Context(), backend, Options{Key: []byte("one")}); !errors.Is(err, ErrWrongKey) {
		t.Errorf("a key for an unencrypted repository: got %v, want ErrWrongKey", err)
	}
	if _, err := Open(context.Background(), &DirectoryBackend{Path: t.TempDir()}, Options{}); !errors.Is(err, ErrUnreachable) {
		t.Errorf("an empty mount point: %v", err)
	}
}

func copyTree(t testing.TB, from, to string) {
	t.Helper()
	must(t, os.CopyFS(to, os.DirFS(from)))
}

type modelSnapshot struct {
	guest    int
	content  []byte
	snapshot Snapshot
}
