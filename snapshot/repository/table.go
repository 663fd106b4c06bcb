package repository

import (
	"encoding/binary"
	"slices"
	"sort"
)

// table is the in-memory index that maps block hashes to their locations in packs. A block may be
// in several packs. The zero value is an empty table.
type table struct {
	files  map[string]bool // loaded index files, including damaged ones
	packs  []packState
	byID   map[packID]uint32
	frames []frameState
	blocks []blockState
	slots  []uint32 // open-addressing hash table; a slot holds an index into blocks plus 1, or 0 if empty

	searched bool // findUnindexedPacks has run; guarded by Repository.loading
}

type packState struct {
	id      packID
	size    int64
	file    string // first index file that listed the pack, or ""
	first   uint32 // index of the pack's first frame; its frames end at the next pack's first frame
	intact  bool   // present and not known to be damaged
	trusted bool   // intact and not marked for deletion when the packs were last listed
}

type frameState struct {
	pack, at, stored, raw uint32
	first                 uint32 // index of the frame's first block; its blocks end at the next frame's first block
	compressed            bool
}

type blockState struct {
	hash              Hash
	frame, at, length uint32
}

// location is the position of one copy of a block.
type location struct {
	frameID
	stored, raw int
	compressed  bool
	at, length  int // within the frame's content
}

// frameID identifies a frame permanently, by its pack and offset.
type frameID struct {
	pack packID
	at   int64
}

// add adds a pack and its blocks to the table. file is the index file that lists the pack, or "".
// If the table already has the pack, add only fills in a missing index file name.
func (t *table) add(p indexEntry, file string, trusted bool) error {
	if i, known := t.byID[p.id]; known {
		if t.packs[i].file == "" {
			t.packs[i].file = file
		}
		return nil
	}
	count := 0
	if err := parseDirectory(p.directory, p.size, func(f frame, _ int64) { count += len(f.blocks) }); err != nil {
		return err
	}
	if t.byID == nil {
		t.byID = map[packID]uint32{}
	}
	pack := uint32(len(t.packs))
	t.byID[p.id] = pack
	t.packs = append(t.packs, packState{p.id, p.size, file, uint32(len(t.frames)), trusted, trusted})
	t.grow(len(t.blocks) + count)
	return parseDirectory(p.directory, p.size, func(f frame, at int64) {
		number, offset := uint32(len(t.frames)), uint32(0)
		t.frames = append(t.frames, frameState{pack, uint32(at), uint32(f.stored), uint32(f.raw), uint32(len(t.blocks)), f.compressed})
		for _, b := range f.blocks {
			t.blocks = append(t.blocks, blockState{b.hash, number, offset, uint32(b.length)})
			t.put(uint32(len(t.blocks)))
			offset += uint32(b.length)
		}
	})
}

// addFile records that an index file was loaded.
func (t *table) addFile(name string) {
	if t.files == nil {
		t.files = map[string]bool{}
	}
	t.files[name] = true
}

// trustsPack reports whether new snapshots may reference a pack: it is known, intact and not marked
// for deletion.
func (t *table) trustsPack(id packID) bool {
	i, known := t.byID[id]
	return known && t.packs[i].trusted
}

// framesOf returns the index range of a pack's frames. blocksOf does the same for a frame's blocks.
func (t *table) framesOf(pack int) (from, end int) {
	if end = len(t.frames); pack+1 < len(t.packs) {
		end = int(t.packs[pack+1].first)
	}
	return int(t.packs[pack].first), end
}

func (t *table) blocksOf(frame int) (from, end int) {
	if end = len(t.blocks); frame+1 < len(t.frames) {
		end = int(t.frames[frame+1].first)
	}
	return int(t.frames[frame].first), end
}

// indexEntry returns the index file entry of a pack, with the pack's block directory rebuilt from
// the table.
func (t *table) indexEntry(pack int) indexEntry {
	p := indexEntry{id: t.packs[pack].id, size: t.packs[pack].size}
	from, end := t.framesOf(pack)
	for i := from; i < end; i++ {
		f := frame{stored: int(t.frames[i].stored), compressed: t.frames[i].compressed}
		first, last := t.blocksOf(i)
		for _, b := range t.blocks[first:last] {
			f.blocks = append(f.blocks, block{b.hash, int(b.length)})
		}
		p.directory = appendFrame(p.directory, f)
	}
	return p
}

// grow ensures capacity for count blocks.
func (t *table) grow(count int) {
	t.blocks = slices.Grow(t.blocks, max(0, count-len(t.blocks)))
	size := max(len(t.slots), 1024)
	for size*3/4 < count {
		size *= 2
	}
	if size == len(t.slots) {
		return
	}
	t.slots = make([]uint32, size)
	for i := range t.blocks {
		t.put(uint32(i + 1))
	}
}

func (t *table) slot(h Hash) int {
	return int(binary.LittleEndian.Uint64(h[:]) & uint64(len(t.slots)-1))
}

func (t *table) put(entry uint32) {
	i := t.slot(t.blocks[entry-1].hash)
	for t.slots[i] != 0 {
		i = (i + 1) & (len(t.slots) - 1)
	}
	t.slots[i] = entry
}

// copies iterates over the indexes in t.blocks of every copy of a block.
func (t *table) copies(h Hash) func(yield func(i int) bool) {
	return func(yield func(int) bool) {
		if len(t.slots) == 0 {
			return
		}
		for i := t.slot(h); t.slots[i] != 0; i = (i + 1) & (len(t.slots) - 1) {
			if entry := int(t.slots[i] - 1); t.blocks[entry].hash == h && !yield(entry) {
				return
			}
		}
	}
}

func (t *table) packOf(block int) *packState {
	return &t.packs[t.frames[t.blocks[block].frame].pack]
}

// hasTrustedCopy reports whether a new snapshot may reference a block without storing it again.
// That is so if the block is all zeroes, or is in an intact pack that is not marked for deletion.
func (t *table) hasTrustedCopy(h Hash) bool {
	for i := range t.copies(h) {
		if t.packOf(i).trusted {
			return true
		}
	}
	return h == hole
}

// hasIntactCopy reports whether a copy of a block is in a pack that is present and not known to be
// damaged.
func (t *table) hasIntactCopy(h Hash) bool {
	for i := range t.copies(h) {
		if t.packOf(i).intact {
			return true
		}
	}
	return false
}

// locate returns every copy of a block. Copies in packs that are intact and not marked for deletion
// come first.
func (t *table) locate(h Hash) (found []location) {
	good := 0
	for i := range t.copies(h) {
		found = append(found, t.location(i))
		if t.packOf(i).trusted {
			last := len(found) - 1
			found[good], found[last] = found[last], found[good]
			good++
		}
	}
	return found
}

func (t *table) location(i int) location {
	b := t.blocks[i]
	l := t.frame(int(b.frame))
	l.at, l.length = int(b.at), int(b.length)
	return l
}

// frame returns the location of a whole frame.
func (t *table) frame(i int) location {
	f := t.frames[i]
	return location{frameID: frameID{t.packs[f.pack].id, int64(f.at)}, stored: int(f.stored), raw: int(f.raw), compressed: f.compressed}
}

// following returns up to limit frames that follow l in its pack.
func (t *table) following(l location, limit int) (next []location) {
	pack, known := t.byID[l.pack]
	if !known {
		return nil
	}
	from, end := t.framesOf(int(pack))
	after := sort.Search(end-from, func(i int) bool { return int64(t.frames[from+i].at) > l.frameID.at })
	for i := from + after; i < end && len(next) < limit; i++ {
		next = append(next, t.frame(i))
	}
	return next
}
