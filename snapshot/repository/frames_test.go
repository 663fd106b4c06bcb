package repository

import (
	"context"
	"encoding/binary"
	"strings"
	"sync/atomic"
	"testing"
	"time"
)

// meteredBackend counts the requests for packs and the bytes that they return.
type meteredBackend struct {
	Backend
	bytes, gets atomic.Int64
}

func (m *meteredBackend) Get(ctx context.Context, name string, off, length int64) ([]byte, error) {
	data, err := m.Backend.Get(ctx, name, off, length)
	if strings.HasPrefix(name, packsDir) {
		m.bytes.Add(int64(len(data)))
		m.gets.Add(1)
	}
	return data, err
}

// TestRandomAccessStream checks that a small read fetches little more than its own blocks, and that
// sequential reads use readahead.
func TestRandomAccessStream(t *testing.T) {
	r, directory := newRepository(t, Options{})
	memory := noise(3, 8<<20)
	s := storeRandomAccess(t, r, memory)
	backend := &meteredBackend{Backend: directory}
	r.backend = backend
	stream, part := got(r.OpenStream(t.Context(), s.ID, "disk"))(t), make([]byte, 4*blockSize)
	got(stream.ReadAt(part, 3<<20))(t)
	checkEqual(t, "a part", part, memory[3<<20:][:len(part)])
	if n := backend.bytes.Load(); n > 5*blockSize {
		t.Errorf("%d bytes were fetched for a read of %d", n, len(part))
	}
	for at := 0; at < len(memory); at += blockSize {
		got(stream.ReadAt(part[:blockSize], int64(at)))(t)
		checkEqual(t, "a block", part[:blockSize], memory[at:][:blockSize])
	}
	if n := backend.gets.Load(); n > 64 {
		t.Errorf("128 blocks took %d requests", n)
	}
}

func storeRandomAccess(t *testing.T, r *Repository, memory []byte) Snapshot {
	t.Helper()
	w := got(r.BeginSnapshot(t.Context(), nil))(t)
	must(t, w.AddRandomAccessStream(t.Context(), "disk", int64(len(memory)), BytesSource(memory), nil))
	return got(w.Commit(t.Context(), SnapshotDescription{Guest: "web", Time: time.Now()}))(t)
}

// TestRandomAccessStreamAfterPrune checks that blocks stay individually readable when a prune
// rewrites their pack.
func TestRandomAccessStreamAfterPrune(t *testing.T) {
	r, directory := newRepository(t, Options{})
	memory := noise(3, 8<<20)
	first, second := storeRandomAccess(t, r, memory), storeRandomAccess(t, r, memory[:2<<20])
	must(t, r.Remove(t.Context(), first.ID))
	if done := got(r.Prune(t.Context()))(t); done.Freed < 5<<20 {
		t.Fatalf("no pack was rewritten: %+v", done)
	}
	backend := &meteredBackend{Backend: directory}
	r = got(Open(t.Context(), backend, Options{}))(t) // start with an empty cache
	part := make([]byte, blockSize)
	got(got(r.OpenStream(t.Context(), second.ID, "disk"))(t).ReadAt(part, 1<<20))(t)
	checkEqual(t, "a block", part, memory[1<<20:][:len(part)])
	if n := backend.bytes.Load(); n > 2*blockSize {
		t.Errorf("%d bytes were fetched for a read of %d", n, len(part))
	}
}

// TestDirectoryCountsTowardsPackSize checks that a pack is finished on time when its blocks
// compress to less than their hashes, so that the directory dominates its size.
func TestDirectoryCountsTowardsPackSize(t *testing.T) {
	const blocks = 512
	r, directory := newRepository(t, Options{})
	r.packTargetSize = 8 << 10
	memory := make([]byte, blocks*blockSize)
	for i := range blocks {
		binary.BigEndian.PutUint16(memory[i*blockSize:], uint16(i+1))
	}
	storeRandomAccess(t, r, memory)
	full, larger := 0, 0
	must(t, directory.List(t.Context(), packsDir, func(_ string, size int64) error {
		switch {
		case size > int64(r.packTargetSize)*9/8:
			larger++
		case size >= int64(r.packTargetSize):
			full++
		}
		return nil
	}))
	if full < 2 || larger > 1 { // one pack holds the tree nodes
		t.Errorf("%d packs are full, and %d larger", full, larger)
	}
}
