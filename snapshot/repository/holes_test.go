package repository

import (
	"bytes"
	"io"
	"maps"
	"math/rand/v2"
	"slices"
	"sync"
	"testing"

	"vmctl/store/seedtest"
	"vmctl/store/sparse"
)

// sparseDisk is a SparseSource of any size that holds only the blocks that were written.
type sparseDisk struct {
	size, block int64
	blocks      map[int64][]byte
}

func (d sparseDisk) ReadAt(p []byte, off int64) (int, error) {
	clear(p)
	for i, data := range d.blocks {
		if at := i*d.block - off; at >= 0 && at < int64(len(p)) { // the writer reads whole blocks
			copy(p[at:], data)
		}
	}
	return len(p), nil
}

func (d sparseDisk) NextDataRange(from int64) (sparse.Range, error) {
	for _, i := range slices.Sorted(maps.Keys(d.blocks)) {
		if end := min((i+1)*d.block, d.size); end > from && i*d.block < d.size {
			return sparse.Between(max(from, i*d.block), end), nil
		}
	}
	return sparse.Range{}, io.EOF
}

// hashes returns the hashes of the blocks that are not holes.
func (d sparseDisk) hashes() map[int64]Hash {
	names := map[int64]Hash{}
	for i, data := range d.blocks {
		if length := min(d.block, d.size-i*d.block); length > 0 && hashOf(data[:length]) != hole {
			names[i] = hashOf(data[:length])
		}
	}
	return names
}

// naiveRoot builds the tree block by block, as docs/design/repository-format.md describes it.
func (d sparseDisk) naiveRoot() Hash {
	list := make([]byte, (d.size+d.block-1)/d.block*hashSize)
	for i, name := range d.hashes() {
		copy(list[i*hashSize:], name[:])
	}
	for {
		var above []byte
		for node := range slices.Chunk(list, fanout*hashSize) {
			name := hashOf(node)
			above = append(above, name[:]...)
		}
		if list = above; len(list) == hashSize {
			return Hash(list)
		}
	}
}

// recorder is a DeltaRestoreTarget that records writes and punches.
type recorder struct {
	mu      sync.Mutex
	calls   int
	written map[int64][]byte
	touched sparse.Ranges
}

func (r *recorder) record(off, length int64, data []byte) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.calls++
	r.touched = r.touched.Union(sparse.Ranges{sparse.Between(off, off+length)})
	if data != nil {
		r.written[off] = bytes.Clone(data)
	}
}

func (r *recorder) WriteAt(p []byte, off int64) (int, error) {
	r.record(off, int64(len(p)), p)
	return len(p), nil
}
func (r *recorder) PunchHole(off, length int64) error     { r.record(off, length, nil); return nil }
func (r *recorder) HasData(int64, int64) (bool, error)    { return false, nil }
func (r *recorder) ReadAt(p []byte, _ int64) (int, error) { clear(p); return len(p), nil }

// check fails unless exactly the disk's content was written and the rest was punched.
func (r *recorder) check(t *testing.T, d sparseDisk) {
	t.Helper()
	names := map[int64]Hash{}
	for off, data := range r.written {
		for block := range slices.Chunk(data, int(d.block)) {
			names[off/d.block], off = hashOf(block), off+d.block
		}
	}
	if !maps.Equal(names, d.hashes()) || !slices.Equal(r.touched, sparse.Ranges{sparse.Between(0, d.size)}) {
		t.Fatalf("%d blocks were written, want %d; %v of %d bytes were written or punched", len(names), len(d.hashes()), r.touched, d.size)
	}
}

// storeDisk stores a disk and opens it again. If distrustParent is set, the writer does not assume
// that the parent's blocks exist.
func storeDisk(
	t *testing.T, r *Repository, parent *Snapshot, size int64, d SparseSource, changed sparse.Ranges, distrustParent bool,
) (*Snapshot, *SnapshotStreamReader) {
	t.Helper()
	w := got(r.BeginSnapshot(t.Context(), parent))(t)
	w.distrustParent = distrustParent
	must(t, w.AddStream(t.Context(), "disk", size, d, changed))
	s := got(w.Commit(t.Context(), SnapshotDescription{}))(t)
	return &s, got(r.OpenStream(t.Context(), s.ID, "disk"))(t)
}

// nearBoundary returns a block number below limit, usually next to the boundary of a node.
func nearBoundary(random *rand.Rand, limit int64) int64 {
	width := span(random.IntN(3))
	return min(max(random.Int64N(limit/width+1)*width+random.Int64N(3)-1, 0), limit-1)
}

// mutate writes, discards and resizes at random. It returns the new disk and the changed extents.
func mutate(random *rand.Rand, old sparseDisk) (sparseDisk, sparse.Ranges) {
	d, changed := sparseDisk{old.size, old.block, maps.Clone(old.blocks)}, sparse.Ranges{}
	if d.size == 0 || random.IntN(3) == 0 {
		d.size = (nearBoundary(random, 3*span(1+random.IntN(2)))+1)*d.block - random.Int64N(2)*512
		maps.DeleteFunc(d.blocks, func(i int64, _ []byte) bool { return i*d.block >= d.size })
	}
	count := (d.size + d.block - 1) / d.block
	if random.IntN(3) == 0 {
		a, b := nearBoundary(random, count), nearBoundary(random, count)
		first, end := min(a, b), max(a, b)+1
		maps.DeleteFunc(d.blocks, func(i int64, _ []byte) bool { return first <= i && i < end })
		changed = changed.Union(sparse.Ranges{sparse.Between(first*d.block, end*d.block)})
	}
	for range random.IntN(5) {
		i := nearBoundary(random, count)
		d.blocks[i] = make([]byte, d.block) // allocated, and possibly all zeroes
		copy(d.blocks[i], noise(random.Uint64(), random.IntN(3)*8))
		changed = changed.Union(sparse.Ranges{sparse.Between(i*d.block, (i+1)*d.block)})
	}
	return d, changed
}

// naiveChanged compares two disks block by block.
func naiveChanged(a, b sparseDisk) (changed sparse.Ranges) {
	one, two, shorter := a.hashes(), b.hashes(), min(a.size, b.size)
	for i := int64(0); i*a.block < shorter; i++ {
		if one[i] != two[i] {
			changed = changed.Append(i*a.block, min((i+1)*a.block, shorter))
		}
	}
	if a.size != b.size {
		changed = changed.Union(sparse.Ranges{sparse.Between(shorter/a.block*a.block, max(a.size, b.size))})
	}
	return changed
}

// naiveData finds the data by examining every block.
func naiveData(d sparseDisk, within sparse.Range) (data sparse.Ranges) {
	for _, i := range slices.Sorted(maps.Keys(d.hashes())) {
		if start, end := max(i*d.block, within.Start), min((i+1)*d.block, within.End, d.size); start < end {
			data = data.Append(start, end)
		}
	}
	return data
}

// TestSkippingMatchesNaiveConstruction checks on random histories of sparse disks that skipping
// subtrees yields the same roots, differences and holes as visiting every block.
func TestSkippingMatchesNaiveConstruction(t *testing.T) {
	t.Parallel()
	random := seedtest.NewRand()
	r, _ := newRepository(t, Options{})
	other, _ := newRepository(t, Options{})
	var parent *Snapshot
	var previous *SnapshotStreamReader
	old := sparseDisk{block: blockSize, blocks: map[int64][]byte{}}
	for round := range 120 {
		d, changed := mutate(random, old)
		source := d
		if parent != nil && d.size == old.size && random.IntN(2) == 0 {
			// Like a partial copy of memory, this source has only the blocks that have changed.
			source.blocks = maps.Clone(d.blocks)
			maps.DeleteFunc(source.blocks, func(i int64, _ []byte) bool { return !changed.Overlaps(i*d.block, (i+1)*d.block) })
		} else if random.IntN(5) == 0 {
			changed = nil
		}
		s, stream := storeDisk(t, r, parent, d.size, source, changed, random.IntN(4) == 0)
		_, copied := storeDisk(t, other, nil, d.size, stream, nil, false)
		if want := d.naiveRoot(); stream.tree.root != want || copied.tree.root != want {
			t.Fatalf("round %d: the root is %x and its copy's %x, want %x", round, stream.tree.root, copied.tree.root, want)
		}
		to := &recorder{written: map[int64][]byte{}}
		must(t, copied.WriteTo(to, nil))
		to.check(t, d)
		for _, within := range []sparse.Range{{End: d.size + 1}, {Start: d.size / 3, End: d.size / 2}} {
			if have, want := got(stream.DataRanges(within))(t), naiveData(d, within); !slices.Equal(have, want) {
				t.Fatalf("round %d: the data is at %v, want %v", round, have, want)
			}
		}
		if previous != nil {
			if have, want := got(stream.DiffExtents(previous))(t), naiveChanged(d, old); !slices.Equal(have, want) {
				t.Fatalf("round %d: %v have changed, want %v", round, have, want)
			}
		}
		parent, previous, old = s, stream, d
	}
}

// TestHolesCostNothing checks that the work does not grow with the size of holes, using the largest
// stream that the format allows (2^34 blocks). A tree caches every node that it reads, so the cache
// size measures the work.
func TestHolesCostNothing(t *testing.T) {
	t.Parallel()
	r, _ := newRepository(t, Options{})
	other, _ := newRepository(t, Options{})
	d := sparseDisk{maxStreamSize, blockSize, map[int64][]byte{}}
	for _, i := range []int64{0, 1<<33 + 77, maxStreamSize/blockSize - 1} {
		d.blocks[i] = noise(uint64(i), blockSize)
	}
	first, before := storeDisk(t, r, nil, d.size, d, nil, false)
	d.blocks[1<<20] = noise(5, blockSize)
	written := sparse.Ranges{sparse.Between(1<<20*blockSize, (1<<20+1)*blockSize)}
	_, stream := storeDisk(t, r, first, d.size, d, written, false)
	_, careful := storeDisk(t, r, first, d.size, d, written, true)
	_, trimmed := storeDisk(t, r, first, d.size, d, sparse.Ranges{sparse.Between(0, d.size)}, false)
	_, copied := storeDisk(t, other, nil, d.size, stream, nil, false)
	for _, s := range []*SnapshotStreamReader{careful, trimmed, copied} {
		if s.tree.root != stream.tree.root {
			t.Errorf("the root is %x, want %x", s.tree.root, stream.tree.root)
		}
	}
	if changed := got(stream.DiffExtents(before))(t); !slices.Equal(changed, written) {
		t.Errorf("%v have changed, want %v", changed, written)
	}
	if data := got(stream.DataRanges(sparse.Between(0, d.size)))(t); len(data) != len(d.blocks) {
		t.Errorf("the data is at %v", data)
	}
	for _, write := range []func(*recorder) error{
		func(to *recorder) error { return stream.WriteTo(to, nil) },
		func(to *recorder) error { return stream.WriteDifferencesTo(to, nil) },
	} {
		to := &recorder{written: map[int64][]byte{}}
		must(t, write(to))
		if to.check(t, d); to.calls > 4*len(d.blocks) {
			t.Errorf("%d blocks took %d writes and punches", len(d.blocks), to.calls)
		}
	}
	if visited := len(stream.tree.nodes); visited > len(d.blocks)*len(stream.tree.levels) {
		t.Errorf("%d nodes were visited for %d blocks", visited, len(d.blocks))
	}
}

// TestUnchangedSubtreeIsNotVisited checks that an unchanged stream reuses the parent's root without
// reading any node.
func TestUnchangedSubtreeIsNotVisited(t *testing.T) {
	t.Parallel()
	r, _ := newRepository(t, Options{})
	d := sparseDisk{2<<40 + 512, blockSize, map[int64][]byte{7: noise(1, blockSize), 1 << 24: noise(2, blockSize)}}
	_, old := storeDisk(t, r, nil, d.size, d, nil, false)
	w := got(r.BeginSnapshot(t.Context(), nil))(t)
	defer func() { must(t, w.Abort()) }()
	c := &chunker{
		w: w, ctx: t.Context(), block: blockSize, size: d.size, changed: sparse.Ranges{}, parentTree: old.tree, tree: newTreeBuilder(d.size, blockSize, nil),
	}
	must(t, c.subtree(len(old.tree.levels)-1, 0))
	if root := got(c.tree.root())(t); root != old.tree.root || len(old.tree.nodes) != 0 {
		t.Errorf("the root is %x, want %x; %d nodes were visited", root, old.tree.root, len(old.tree.nodes))
	}
}
