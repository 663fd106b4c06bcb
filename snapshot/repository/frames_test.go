package repository

import (
	"context"
	"strings"
	"sync/atomic"
	"testing"
	"time"
)

// metered counts what is read of packs.
type metered struct {
	Place
	bytes, gets atomic.Int64
}

func (m *metered) Get(ctx context.Context, name string, off, length int64) ([]byte, error) {
	data, err := m.Place.Get(ctx, name, off, length)
	if strings.HasPrefix(name, packsDir) {
		m.bytes.Add(int64(len(data)))
		m.gets.Add(1)
	}
	return data, err
}

// TestScattered: a few blocks cost no more than they have, and who reads on gets more at a time.
func TestScattered(t *testing.T) {
	r, directory := newRepository(t, Options{})
	memory := noise(3, 8<<20)
	w := got(r.Begin(t.Context(), nil))(t)
	must(t, w.Scattered(t.Context(), "disk", int64(len(memory)), BytesSource(memory), nil))
	s := got(w.Commit(t.Context(), Description{Guest: "web", Time: time.Now()}))(t)
	place := &metered{Place: directory}
	r.place = place
	stream, part := got(r.OpenStream(t.Context(), s.ID, "disk"))(t), make([]byte, 4*blockSize)
	got(stream.ReadAt(part, 3<<20))(t)
	same(t, "a part", part, memory[3<<20:][:len(part)])
	if n := place.bytes.Load(); n > 5*blockSize {
		t.Errorf("%d bytes were read for %d", n, len(part))
	}
	for at := 0; at < len(memory); at += blockSize {
		got(stream.ReadAt(part[:blockSize], int64(at)))(t)
		same(t, "a block", part[:blockSize], memory[at:][:blockSize])
	}
	if n := place.gets.Load(); n > 64 {
		t.Errorf("128 blocks were read in %d steps", n)
	}
}
