package memory

import (
	"fmt"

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
	buf          []byte
}

// DecodedPageRun is a run of pages in a chunk. If Zero is set, the pages are all zeros and need no
// memory.
type DecodedPageRun struct {
	PageRun
	Zero bool
}

// NewDecoder returns a decoder for images with the given number of pages.
func NewDecoder(pages uint64) (*Decoder, error) {
	decompressor, err := zstd.NewReader(nil, zstd.WithDecoderConcurrency(1), zstd.WithDecoderLowmem(true),
		zstd.WithDecoderMaxMemory(blockSize), zstd.WithDecodeAllCapLimit(true))
	if err != nil {
		return nil, fmt.Errorf("set up decompression of guest RAM: %w", err)
	}
	return &Decoder{pages: pages, decompressor: decompressor, buf: make([]byte, 0, blockSize)}, nil
}

// Close releases the decompressor.
func (d *Decoder) Close() { d.decompressor.Close() }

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
	for _, p := range d.parts {
		if visit == nil {
			break
		}
		if err := visit(DecodedPageRun{p.PageRun, p.zero}); err != nil {
			return err
		}
	}
	if target == nil {
		return nil
	}
	for _, p := range d.parts {
		off, length := int64(p.First*PageSize), int64(p.Count*PageSize)
		if p.zero {
			if err := target.Zero(off, length); err != nil {
				return fmt.Errorf("zero pages %d+%d: %w", p.First, p.Count, err)
			}
			continue
		}
		if _, err := target.WriteAt(payload[:length], off); err != nil {
			return fmt.Errorf("write pages %d+%d: %w", p.First, p.Count, err)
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

func (d *Decoder) decompress(flags byte, payload []byte) ([]byte, error) {
	if flags == flagZstd {
		return d.decompressor.DecodeAll(payload, d.buf[:0])
	}
	if size, err := s2.DecodedLen(payload); err != nil || size > blockSize { // Decode would allocate any announced size
		return nil, s2.ErrCorrupt
	}
	return s2.Decode(d.buf[:0], payload)
}
