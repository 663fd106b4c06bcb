package memory

import (
	"encoding/binary"
	"errors"
	"fmt"

	"github.com/cespare/xxhash/v2"
)

// A chunk has this layout, with little-endian integers:
//
//	u64 xxhash64 of all that follows
//	u8  version, u8 flags (1: payload is zstd, 2: S2), u8 unit (0: pages, 1: lines of 128 bytes), u8 zero
//	u32 number of runs, u32 stored payload length, u32 uncompressed payload length
//	per run: u64 first unit, u32 number of units with the top bit set for zero pages
//	payload: the content of the non-zero runs, in order
const (
	chunkVersion    = 1
	chunkHeaderSize = 8 + 4 + 3*4
	runSize         = 12
	flagZstd        = 1
	flagS2          = 2
	unitLines       = 1
	zeroBit         = 1 << 31

	// maxRuns limits the runs in a chunk. The payload limit is not enough, because zero runs have
	// no payload.
	maxRuns = 1024

	// MaxChunkSize is the maximum size of an encoded chunk in bytes.
	MaxChunkSize = chunkHeaderSize + maxRuns*runSize + blockSize
)

// Errors for a damaged chunk and for pages outside the image.
var (
	ErrCorruptChunk = errors.New("damaged chunk of guest RAM")
	ErrOutOfRange   = errors.New("pages outside the guest's RAM")
)

// Chunk is an encoded batch of pages: up to 256 KiB of data and any number of zero pages. A chunk
// can be checked and applied on its own, and applying it is idempotent.
type Chunk []byte

// sum returns the checksum stored in the chunk.
func (c Chunk) sum() uint64 { return binary.LittleEndian.Uint64(c) }

// UncompressedBytes returns the uncompressed size of the chunk's pages, excluding zero pages.
func (c Chunk) UncompressedBytes() int { return int(binary.LittleEndian.Uint32(c[20:])) }

// unitSize returns the size of what the chunk's runs count: a page or a line.
func (c Chunk) unitSize() uint64 {
	if c[10] == unitLines {
		return lineSize
	}
	return PageSize
}

// chunkRun is one run of a decoded chunk, in the chunk's unit.
type chunkRun struct {
	PageRun
	zero bool
}

// parseChunk validates everything except the compressed data: the checksum, the lengths, and that
// all runs lie inside an image of the given number of pages. It appends the runs to parts, and
// returns the payload as stored and its uncompressed size.
func parseChunk(chunk Chunk, pages uint64, parts []chunkRun) (_ []chunkRun, payload []byte, raw int, err error) {
	bad := func(format string, args ...any) ([]chunkRun, []byte, int, error) {
		return parts, nil, 0, fmt.Errorf("%w: %s", ErrCorruptChunk, fmt.Sprintf(format, args...))
	}
	if len(chunk) < chunkHeaderSize || len(chunk) > MaxChunkSize {
		return bad("%d bytes", len(chunk))
	}
	if sum := xxhash.Sum64(chunk[8:]); sum != chunk.sum() {
		return bad("checksum %016x, expected %016x", sum, chunk.sum())
	}
	if chunk[8] != chunkVersion || chunk[9] > flagS2 || chunk[10] > unitLines || chunk[11] != 0 {
		return bad("version %d, flags %x", chunk[8], chunk[9])
	}
	runs := binary.LittleEndian.Uint32(chunk[12:])
	stored := binary.LittleEndian.Uint32(chunk[16:])
	size := binary.LittleEndian.Uint32(chunk[20:])
	if runs > maxRuns || size > blockSize || int(runs)*runSize+int(stored) != len(chunk)-chunkHeaderSize {
		return bad("%d runs, %d bytes stored for %d", runs, stored, size)
	}
	unit := chunk.unitSize()
	units := pages * (PageSize / unit)
	list, filled := chunk[chunkHeaderSize:chunkHeaderSize+int(runs)*runSize], uint64(0)
	for ; len(list) > 0; list = list[runSize:] {
		p := chunkRun{PageRun: PageRun{First: binary.LittleEndian.Uint64(list)}}
		count := binary.LittleEndian.Uint32(list[8:])
		p.zero, p.Count = count&zeroBit != 0, uint64(count&^zeroBit)
		if p.Count == 0 || p.Count > units || p.First > units-p.Count {
			return parts, nil, 0, fmt.Errorf("chunk with the run %d+%d of %d: %w", p.First, p.Count, units, ErrOutOfRange)
		}
		if !p.zero {
			filled += p.Count * unit
		} else if unit != PageSize {
			return bad("a run of zero lines")
		}
		parts = append(parts, p)
	}
	if filled != uint64(size) || (chunk[9] == 0 && stored != size) {
		return bad("%d bytes of pages announced, %d in its runs, %d stored", size, filled, stored)
	}
	return parts, chunk[chunkHeaderSize+int(runs)*runSize:], int(size), nil
}

// ChunkStreamChecksum is a running checksum over a sequence of chunks. Sender and receiver get the
// same value only if no chunk was lost, added, changed or reordered.
type ChunkStreamChecksum struct{ hash xxhash.Digest }

// NewChunkStreamChecksum returns an empty checksum.
func NewChunkStreamChecksum() *ChunkStreamChecksum {
	d := &ChunkStreamChecksum{}
	d.hash.Reset()
	return d
}

// Add adds the next chunk. It hashes only the chunk's checksum and length, because the content is
// verified against that checksum separately.
func (d *ChunkStreamChecksum) Add(chunk Chunk) {
	var b [12]byte
	if len(chunk) >= 8 {
		binary.LittleEndian.PutUint64(b[:], chunk.sum())
	}
	binary.LittleEndian.PutUint32(b[8:], uint32(len(chunk)))
	_, _ = d.hash.Write(b[:])
}

// Sum returns the checksum of the chunks added so far.
func (d *ChunkStreamChecksum) Sum() uint64 { return d.hash.Sum64() }
