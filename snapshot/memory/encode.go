package memory

import (
	"bytes"
	"context"
	"encoding/binary"
	"fmt"

	"github.com/cespare/xxhash/v2"
	"github.com/klauspost/compress/s2"
	"github.com/klauspost/compress/zstd"
)

// EncodeOptions control the compression of chunks.
type EncodeOptions struct {
	Compress bool // use zstd level 1 where it saves at least an eighth
	// ShouldCompress, if not nil, overrides Compress and is called before each chunk.
	ShouldCompress func() bool
	// UseS2, if not nil, reports whether to compress the next chunk with S2, which saves less than
	// zstd but is much faster.
	UseS2 func() bool
}

// EncodeSummary describes an encoded sequence of chunks. The sender transmits it after the last
// chunk, so that the receiver can verify what it got.
type EncodeSummary struct {
	Chunks    uint64
	Pages     uint64 // pages with data
	ZeroPages uint64 // pages sent as zero
	Bytes     uint64 // encoded size
	Checksum  uint64 // ChunkStreamChecksum of the chunks
}

// Encoder encodes buffered pages as chunks. It reuses its buffers between calls and is not safe for
// concurrent use.
type Encoder struct {
	compressor *zstd.Encoder
	out        []byte // header and runs, then the stored payload
	pages      []byte
	parts      []chunkRun
	skip       int // number of upcoming chunks to leave uncompressed
}

// NewEncoder returns an encoder. It allocates less than 2 MiB.
func NewEncoder() (*Encoder, error) {
	compressor, err := zstd.NewWriter(nil, zstd.WithEncoderLevel(zstd.SpeedFastest),
		zstd.WithEncoderConcurrency(1), zstd.WithWindowSize(blockSize), zstd.WithEncoderCRC(false), zstd.WithLowerEncoderMem(true))
	if err != nil {
		return nil, fmt.Errorf("set up compression of guest RAM: %w", err)
	}
	return &Encoder{compressor: compressor, out: make([]byte, 0, MaxChunkSize+4096),
		pages: make([]byte, 0, blockSize), parts: make([]chunkRun, 0, maxRuns)}, nil
}

// zeroPage is a page of zeros. It must never be modified.
var zeroPage [PageSize]byte

// Encode passes the buffer's pages to emit as chunks. Each chunk is valid only until emit returns.
// Encode stops at the first error from emit.
func (e *Encoder) Encode(ctx context.Context, buffer *DirtyPageBuffer, opts EncodeOptions, emit func(Chunk) error) (EncodeSummary, error) {
	e.pages, e.parts, e.skip = e.pages[:0], e.parts[:0], 0
	var sum EncodeSummary
	digest := NewChunkStreamChecksum()
	flush := func() error {
		if err := ctx.Err(); err != nil {
			return err
		}
		compress := opts.Compress
		if opts.ShouldCompress != nil {
			compress = opts.ShouldCompress()
		}
		chunk := e.chunk(compress, opts.UseS2 != nil && opts.UseS2())
		digest.Add(chunk)
		sum.Chunks++
		sum.Bytes += uint64(len(chunk))
		e.pages, e.parts = e.pages[:0], e.parts[:0]
		return emit(chunk)
	}
	for run := range buffer.pages.Runs() {
		for index := run.First; index < run.First+run.Count; index++ {
			page := buffer.page(index)
			zero := bytes.Equal(page, zeroPage[:])
			if !e.fits(index, zero) {
				if err := flush(); err != nil {
					return sum, fmt.Errorf("encode guest RAM: %w", err)
				}
			}
			e.add(index, zero, page)
			if zero {
				sum.ZeroPages++
			} else {
				sum.Pages++
			}
		}
	}
	if len(e.parts) > 0 {
		if err := flush(); err != nil {
			return sum, fmt.Errorf("encode guest RAM: %w", err)
		}
	}
	sum.Checksum = digest.Sum()
	return sum, nil
}

// extends reports whether a page continues the last run.
func (e *Encoder) extends(index uint64, zero bool) bool {
	if len(e.parts) == 0 {
		return false
	}
	last := e.parts[len(e.parts)-1]
	return last.zero == zero && last.First+last.Count == index && last.Count < zeroBit-1
}

// fits reports whether the current chunk has space for one more page.
func (e *Encoder) fits(index uint64, zero bool) bool {
	if !zero && len(e.pages)+PageSize > blockSize {
		return false
	}
	return len(e.parts) < maxRuns || e.extends(index, zero)
}

func (e *Encoder) add(index uint64, zero bool, page []byte) {
	if e.extends(index, zero) {
		e.parts[len(e.parts)-1].Count++
	} else {
		e.parts = append(e.parts, chunkRun{PageRun{index, 1}, zero})
	}
	if !zero {
		e.pages = append(e.pages, page...)
	}
}

// chunk encodes the collected pages.
func (e *Encoder) chunk(compress, useS2 bool) Chunk {
	start := chunkHeaderSize + len(e.parts)*runSize
	out := append(e.out[:0], make([]byte, start)...)
	flags := byte(0)
	if compress && len(e.pages) > 0 && e.shouldTryCompression() {
		if useS2 { // out has capacity for the worst case
			out, flags = out[:start+len(s2.Encode(out[start:cap(out)], e.pages))], flagS2
		} else {
			out, flags = e.compressor.EncodeAll(e.pages, out), flagZstd
		}
		if saved := len(e.pages) - (len(out) - start); saved < len(e.pages)/8 {
			out, flags, e.skip = out[:start], 0, 7
		}
	}
	if flags == 0 {
		out = append(out, e.pages...)
	}
	out[8], out[9] = chunkVersion, flags
	binary.LittleEndian.PutUint32(out[12:], uint32(len(e.parts)))
	binary.LittleEndian.PutUint32(out[16:], uint32(len(out)-start))
	binary.LittleEndian.PutUint32(out[20:], uint32(len(e.pages)))
	for i, p := range e.parts {
		at := out[chunkHeaderSize+i*runSize:]
		count := uint32(p.Count)
		if p.zero {
			count |= zeroBit
		}
		binary.LittleEndian.PutUint64(at, p.First)
		binary.LittleEndian.PutUint32(at[8:], count)
	}
	binary.LittleEndian.PutUint64(out, xxhash.Sum64(out[8:]))
	e.out = out
	return Chunk(out)
}

// shouldTryCompression returns false for a few chunks after one that did not shrink. That saves CPU
// time, because incompressible memory such as cached media or encrypted data tends to be
// contiguous.
func (e *Encoder) shouldTryCompression() bool {
	if e.skip > 0 {
		e.skip--
		return false
	}
	return true
}
