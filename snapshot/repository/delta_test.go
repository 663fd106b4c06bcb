package repository

import (
	"bytes"
	"io"
	"maps"
	"math/rand/v2"
	"slices"
	"testing"

	"vmctl/store/sparse"
)

// pages is the sparse content of a stream, by page number.
type pages map[int64][]byte

func (p pages) ReadAt(buf []byte, offset int64) (int, error) {
	clear(buf)
	for at := int64(0); at < int64(len(buf)); at += PageSize {
		copy(buf[at:], p[(offset+at)/PageSize])
	}
	return len(buf), nil
}

func (p pages) NextDataRange(from int64) (sparse.Range, error) {
	first := int64(-1)
	for page := range p {
		if page >= from/PageSize && (first < 0 || page < first) {
			first = page
		}
	}
	if first < 0 {
		return sparse.Range{}, io.EOF
	}
	return sparse.Between(first*PageSize, (first+1)*PageSize), nil
}

func storePages(t *testing.T, r *Repository, content pages, size int64) (Snapshot, *SnapshotStreamReader) {
	t.Helper()
	w, err := r.BeginSnapshot(t.Context(), nil)
	if err == nil {
		err = w.AddStream(t.Context(), "disk", size, content, nil)
	}
	if err != nil {
		t.Fatal(err)
	}
	stored, err := w.Commit(t.Context(), SnapshotDescription{})
	if err != nil {
		t.Fatal(err)
	}
	return stored, r.stream(t.Context(), stored.Parts[0])
}

func patch(t *testing.T, r *Repository, base Snapshot, size int64, edits []Edit) (Hash, error) {
	t.Helper()
	w, err := r.BeginSnapshot(t.Context(), &base)
	if err != nil {
		t.Fatal(err)
	}
	defer w.Abort()
	err = w.AddPatchedStream(t.Context(), "disk", size, func() (next Edit, _ error) {
		if len(edits) == 0 {
			return next, io.EOF
		}
		next, edits = edits[0], edits[1:]
		return next, nil
	})
	return w.Parts()[0].Root, err
}

func TestEditsTurnAnyBaseIntoAnyStream(t *testing.T) {
	sizes := []int64{0, 100, PageSize, blockSize + 700, 16 << 20, 16<<20 + 512, 40 << 20, 5 << 30, 4 << 40}
	sender, _ := newRepository(t, Options{})
	receiver, _ := newRepository(t, Options{})
	for seed := range uint64(40) {
		random := rand.New(rand.NewPCG(seed, 0))
		oldSize, size := sizes[random.IntN(len(sizes))], sizes[random.IntN(len(sizes))]
		scatter := func(content pages, size int64) {
			for range min(size, 6) {
				page := []int64{random.Int64N(20), random.Int64N(size/PageSize + 1), (size - 1) / PageSize}[random.IntN(3)]
				content[page] = bytes.Repeat([]byte{byte(random.IntN(255) + 1)}, PageSize)
			}
		}
		old, wanted := pages{}, pages{}
		scatter(old, oldSize)
		for _, page := range slices.Sorted(maps.Keys(old)) {
			if random.IntN(4) > 0 {
				wanted[page] = old[page]
			}
		}
		scatter(wanted, size)
		base, baseStream := storePages(t, receiver, old, oldSize)
		stored, stream := storePages(t, sender, wanted, size)

		var edits []Edit
		sent := 0
		if err := stream.Edits(oldSize, baseStream.Digests, 0, func(e Edit) error {
			edits, sent = append(edits, Edit{e.Range, bytes.Clone(e.Data)}), sent+len(e.Data)
			return nil
		}); err != nil {
			t.Fatalf("seed %d: %v", seed, err)
		}
		if root, err := patch(t, receiver, base, size, edits); err != nil || root != stored.Parts[0].Root {
			t.Errorf("seed %d: a patch from %d to %d bytes has another root: %v", seed, oldSize, size, err)
		}
		if limit := (len(old) + len(wanted)) * PageSize; sent > limit {
			t.Errorf("seed %d: %d bytes were sent, and the two streams have only %d", seed, sent, limit)
		}
	}
}

func TestPatchRefusesInvalidEdits(t *testing.T) {
	r, _ := newRepository(t, Options{})
	base, _ := storePages(t, r, pages{}, blockSize)
	for name, edits := range map[string][]Edit{
		"before the start": {{Range: sparse.Between(-1, 5)}},
		"past the end":     {{Range: sparse.Between(0, blockSize+1)}},
		"out of order":     {{Range: sparse.Between(8, 9)}, {Range: sparse.Between(1, 2)}},
		"empty":            {{Range: sparse.Between(8, 8)}},
		"short data":       {{Range: sparse.Between(0, 9), Data: []byte{1}}},
	} {
		if _, err := patch(t, r, base, blockSize, edits); err == nil {
			t.Errorf("an edit that is %s was applied", name)
		}
	}
}
