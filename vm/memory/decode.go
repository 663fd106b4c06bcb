package memory

import (
	"fmt"
	"sync"

	"github.com/klauspost/compress/s2"
	"github.com/klauspost/compress/zstd"
)

// DecodeTarget receives the pages of a decoded chunk.
type DecodeTarget interface {
	WriteAt(p []byte, off int64) (int, error)
	Zero(off, length int64) error // makes the range read as zeros
}

// Decoder checks and applies chunks for one size of guest RAM. It is not safe
// for concurrent use.
type Decoder struct {
	pages        uint64
	decompressor *zstd.Decoder
	parts        []chunkRun
	buf          *[blockSize]byte
}

// DecodedPageRun is a run of pages in a chunk. If Zero is set, the pages are all zeros and need no
// memory. If Patch is set, the chunk changes only some lines of pages that the target already has.
type DecodedPageRun struct {
	PageRun
	Zero, Patch bool
}

// NewDecoder returns a decoder for images with the given number of pages. It allocates memory only for a
// compressed chunk, because every checkpoint gets a new decoder.
func NewDecoder(pages uint64) *Decoder { return &Decoder{pages: pages} }

// Close releases the decompressor.
func (d *Decoder) Close() {
	if d.decompressor != nil {
		d.decompressor.Close()
	}
	if d.buf != nil {
		blockBuffers.Put(d.buf)
	}
	d.decompressor, d.buf = nil, nil
}

var blockBuffers = sync.Pool{New: func() any { return new([blockSize]byte) }}

// Check validates a chunk without writing it. A chunk that passes can fail in Apply only because of
// the target. If onRun is not nil, Check calls it for each run of consecutive pages.
func (d *Decoder) Check(chunk Chunk, onRun func(DecodedPageRun) error) error {
	return d.CheckAndApply(chunk, onRun, nil)
}

// Apply writes a chunk's pages to target. It writes nothing unless the entire chunk is valid, and
// it is idempotent.
func (d *Decoder) Apply(chunk Chunk, target DecodeTarget) error {
	return d.CheckAndApply(chunk, nil, target)
}

// CheckAndApply combines Check and Apply, and decodes the chunk only once. A nil target skips
// Apply.
func (d *Decoder) CheckAndApply(chunk Chunk, visit func(DecodedPageRun) error, target DecodeTarget) error {
	payload, err := d.decode(chunk)
	if err != nil {
		return err
	}
	unit := chunk.unitSize()
	for _, p := range d.parts {
		if visit == nil {
			break
		}
		first, last := p.First*unit/PageSize, (p.First+p.Count-1)*unit/PageSize
		if err := visit(DecodedPageRun{PageRun{first, last - first + 1}, p.zero, unit != PageSize}); err != nil {
			return err
		}
	}
	if target == nil {
		return nil
	}
	for _, p := range d.parts {
		off, length := int64(p.First*unit), int64(p.Count*unit)
		if p.zero {
			if err := target.Zero(off, length); err != nil {
				return fmt.Errorf("zero pages %d+%d: %w", p.First, p.Count, err)
			}
			continue
		}
		if _, err := target.WriteAt(payload[:length], off); err != nil {
			return fmt.Errorf("write %d bytes of pages at %#x: %w", length, off, err)
		}
		payload = payload[length:]
	}
	return nil
}

// decode fills d.parts and returns the uncompressed pages.
func (d *Decoder) decode(chunk Chunk) ([]byte, error) {
	parts, payload, raw, err := parseChunk(chunk, d.pages, d.parts[:0])
	d.parts = parts
	if err != nil {
		return nil, err
	}
	if chunk[9] == 0 {
		return payload, nil
	}
	pages, err := d.decompress(chunk[9], payload)
	if err != nil || len(pages) != raw {
		return nil, fmt.Errorf("%w: decompressed to %d bytes of %d (%v)", ErrCorruptChunk, len(pages), raw, err)
	}
	return pages, nil
}

func (d *Decoder) decompress(flags byte, payload []byte) (_ []byte, err error) {
	if d.buf == nil {
		d.buf = blockBuffers.Get().(*[blockSize]byte)
	}
	if flags == flagZstd {
		if d.decompressor == nil {
			if d.decompressor, err = zstd.NewReader(nil, zstd.WithDecoderConcurrency(1), zstd.WithDecoderLowmem(true),
				zstd.WithDecoderMaxMemory(blockSize), zstd.WithDecodeAllCapLimit(true)); err != nil {
				return nil, err
			}
		}
		return d.decompressor.DecodeAll(payload, d.buf[:0])
	}
	if size, err := s2.DecodedLen(payload); err != nil || size > blockSize { // Decode would allocate any announced size
		return nil, s2.ErrCorrupt
	}
	return s2.Decode(d.buf[:0], payload)
}
