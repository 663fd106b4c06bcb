package ledger

import (
	"encoding/binary"
	"errors"
	"iter"
	"maps"
	"math/bits"
	"slices"

	"vmctl/store/sparse"
)

// ChunkSize is the granularity, in bytes, at which the ledger tracks changes.
const ChunkSize = 64 << 10

const (
	regionChunks = 4096 // chunks per region of a set: 256 MiB of a disk
	// maxChunk limits decoded sets to the largest disk size, 1 PiB.
	maxChunk = 1 << 50 / ChunkSize
)

type region [regionChunks / 64]uint64

// fullRegion is a bitmap region with every chunk set. All sets share it, so it is never modified.
var fullRegion = func() *region {
	r := new(region)
	for i := range r {
		r[i] = ^uint64(0)
	}
	return r
}()

// DiskChunkBitmap is a sparse set of the chunks of one disk. The zero value is empty.
type DiskChunkBitmap struct{ regions map[int64]*region }

// Add adds every chunk that overlaps the byte range.
func (s *DiskChunkBitmap) Add(off, length int64) {
	if length <= 0 {
		return
	}
	if s.regions == nil {
		s.regions = map[int64]*region{}
	}
	end := (off + length + ChunkSize - 1) / ChunkSize
	for chunk := off / ChunkSize; chunk < end; {
		index := chunk / regionChunks
		stop := min(end, (index+1)*regionChunks)
		if stop-chunk == regionChunks {
			s.regions[index] = fullRegion
		} else if r := s.region(index); r != fullRegion {
			for at := chunk; at < stop; {
				count := min(64-at%64, stop-at)
				r[at%regionChunks/64] |= ^uint64(0) >> (64 - count) << (at % 64)
				at += count
			}
		}
		chunk = stop
	}
}

func (s *DiskChunkBitmap) region(index int64) *region {
	r := s.regions[index]
	if r == nil {
		r = new(region)
		s.regions[index] = r
	}
	return r
}

// Union adds all chunks of another set.
func (s *DiskChunkBitmap) Union(other DiskChunkBitmap) {
	if s.regions == nil && len(other.regions) > 0 {
		s.regions = map[int64]*region{}
	}
	for index, from := range other.regions {
		if from == fullRegion {
			s.regions[index] = fullRegion
		} else if r := s.region(index); r != fullRegion {
			for i, word := range from {
				r[i] |= word
			}
		}
	}
}

// Clone returns an independent copy.
func (s DiskChunkBitmap) Clone() (clone DiskChunkBitmap) {
	clone.Union(s)
	return clone
}

// Without returns the chunks that another set lacks.
func (s DiskChunkBitmap) Without(other DiskChunkBitmap) DiskChunkBitmap {
	left := DiskChunkBitmap{regions: map[int64]*region{}}
	for index, from := range s.regions {
		r := *from
		if taken := other.regions[index]; taken != nil {
			for i, word := range taken {
				r[i] &^= word
			}
		}
		if r != (region{}) {
			left.regions[index] = &r
		}
	}
	return left
}

// Empty reports whether the set has no chunk.
func (s DiskChunkBitmap) Empty() bool { return len(s.regions) == 0 }

// ByteRanges returns the byte ranges of the set in ascending order, truncated at size.
func (s DiskChunkBitmap) ByteRanges(size int64) iter.Seq[sparse.Range] {
	return func(yield func(sparse.Range) bool) {
		for first, end := range s.runs {
			if first*ChunkSize >= size || !yield(sparse.Between(first*ChunkSize, min(end*ChunkSize, size))) {
				return
			}
		}
	}
}

// Ranges returns ByteRanges as a list.
func (s DiskChunkBitmap) Ranges(size int64) sparse.Ranges { return slices.Collect(s.ByteRanges(size)) }

// runs yields the maximal runs of chunk numbers in ascending order.
func (s DiskChunkBitmap) runs(yield func(first, end int64) bool) {
	var first, end int64
	extend := func(from, count int64) bool {
		if from != end {
			if end > first && !yield(first, end) {
				return false
			}
			first = from
		}
		end = from + count
		return true
	}
	for _, index := range slices.Sorted(maps.Keys(s.regions)) {
		for i, word := range s.regions[index] {
			for word != 0 {
				bit := bits.TrailingZeros64(word)
				count := bits.TrailingZeros64(^(word >> bit))
				if !extend(index*regionChunks+int64(i*64+bit), int64(count)) {
					return
				}
				word &^= ^uint64(0) >> (64 - count) << bit
			}
		}
	}
	if end > first {
		yield(first, end)
	}
}

// encode serializes the set as pairs of gap length and run length. If the result would exceed limit
// bytes, encode joins runs across the smallest gaps, so the encoded set may contain extra chunks.
func (s DiskChunkBitmap) encode(limit int) (raw []byte) {
	for fill := int64(0); ; fill = 2*fill + 1 {
		raw = raw[:0]
		var done, start, stop int64
		flush := func() {
			if stop > start {
				raw = binary.AppendUvarint(binary.AppendUvarint(raw, uint64(start-done)), uint64(stop-start))
				done = stop
			}
		}
		for first, end := range s.runs {
			if stop == 0 || first-stop > fill {
				flush()
				start = first
			}
			stop = end
		}
		if flush(); len(raw) <= max(limit, 2*binary.MaxVarintLen64) {
			return raw
		}
	}
}

var errSet = errors.New("malformed chunk map")

func decodeSet(raw []byte) (s DiskChunkBitmap, err error) {
	for at := uint64(0); len(raw) > 0; {
		gap, n := binary.Uvarint(raw)
		if n <= 0 {
			return DiskChunkBitmap{}, errSet
		}
		count, m := binary.Uvarint(raw[n:])
		if m <= 0 || gap > maxChunk || count > maxChunk || at+gap+count > maxChunk {
			return DiskChunkBitmap{}, errSet
		}
		s.Add(int64(at+gap)*ChunkSize, int64(count)*ChunkSize)
		at, raw = at+gap+count, raw[n+m:]
	}
	return s, nil
}

// ChunksByDisk holds a set of chunks for each disk, keyed by disk name.
type ChunksByDisk map[string]DiskChunkBitmap

// Add adds a byte range of a disk.
func (m ChunksByDisk) Add(disk string, off, length int64) {
	s := m[disk]
	s.Add(off, length)
	m[disk] = s
}

func (m ChunksByDisk) union(disk string, other DiskChunkBitmap) {
	s := m[disk]
	s.Union(other)
	m[disk] = s
}

// EncodedChunksByDisk is the stored and transmitted form of the chunk sets of several disks, keyed
// by disk name.
type EncodedChunksByDisk map[string][]byte

// maxEncoded limits the size of one encoded map of chunk sets, so that all such maps in one message
// fit into a 4 MiB frame.
const maxEncoded = 512 << 10

// Coarsened returns the sets with the chunks that their encoding may add.
func (m ChunksByDisk) Coarsened() ChunksByDisk {
	coarse, _ := m.Encode().Decode() // its own encoding is well-formed
	return coarse
}

// Encode returns the stored form of the sets. Very scattered ones gain chunks.
func (m ChunksByDisk) Encode() EncodedChunksByDisk {
	encoded := EncodedChunksByDisk{}
	for disk, s := range m {
		encoded[disk] = s.encode(maxEncoded / len(m))
	}
	return encoded
}

// Decode is the inverse of Encode.
func (e EncodedChunksByDisk) Decode() (ChunksByDisk, error) {
	m := ChunksByDisk{}
	for disk, raw := range e {
		s, err := decodeSet(raw)
		if err != nil {
			return nil, err
		}
		m[disk] = s
	}
	return m, nil
}
