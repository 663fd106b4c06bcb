package memory

import (
	"bytes"
	"context"
	"encoding/binary"
	"fmt"
	"io"
	"math/bits"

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
	// ChangedLines sends only the changed lines of a page that was sent recently. The destination must apply
	// the chunks in order, and the copier must be told of every page that may not have arrived.
	ChangedLines bool
}

// EncodeSummary describes an encoded sequence of chunks. The sender transmits it after the last
// chunk, so that the receiver can verify what it got.
type EncodeSummary struct {
	Chunks    uint64
	Pages     uint64 // pages with data, sent whole
	Patched   uint64 // pages sent as their changed lines
	ZeroPages uint64 // pages sent as zero
	Bytes     uint64 // encoded size
	Checksum  uint64 // ChunkStreamChecksum of the chunks
}

// Encoder encodes buffered pages as chunks. It reuses its buffers between calls and is not safe for
// concurrent use.
type Encoder struct {
	compressor *zstd.Encoder
	out        []byte // header and runs, then the stored payload
	whole      batch
	lines      batch
	skip       int // number of upcoming chunks to leave uncompressed
}

// batch collects the runs and the payload of one chunk.
type batch struct {
	unit    byte
	payload []byte
	parts   []chunkRun
}

func (b *batch) reset() { b.payload, b.parts = b.payload[:0], b.parts[:0] }

// NewEncoder returns an encoder. It allocates less than 2 MiB.
func NewEncoder() (*Encoder, error) {
	compressor, err := zstd.NewWriter(nil, zstd.WithEncoderLevel(zstd.SpeedFastest),
		zstd.WithEncoderConcurrency(1), zstd.WithWindowSize(blockSize), zstd.WithEncoderCRC(false), zstd.WithLowerEncoderMem(true))
	if err != nil {
		return nil, fmt.Errorf("set up compression of guest RAM: %w", err)
	}
	return &Encoder{compressor: compressor, out: make([]byte, 0, MaxChunkSize+4096), lines: batch{unit: unitLines}}, nil
}

// zeroPage is a page of zeros. It must never be modified.
var zeroPage [PageSize]byte

// Encode passes the buffer's pages to emit as chunks. Each chunk is valid only until emit returns.
// Encode stops at the first error from emit.
func (e *Encoder) Encode(ctx context.Context, buffer *DirtyPageBuffer, opts EncodeOptions, emit func(Chunk) error) (EncodeSummary, error) {
	e.whole.reset()
	e.lines.reset()
	if e.skip = 0; opts.ChangedLines {
		buffer.sent.beginRound()
	} else {
		buffer.sent.drop()
	}
	var sum EncodeSummary
	digest := NewChunkStreamChecksum()
	flush := func(b *batch) error {
		if err := ctx.Err(); err != nil || len(b.parts) == 0 {
			return err
		}
		compress := opts.Compress
		if opts.ShouldCompress != nil {
			compress = opts.ShouldCompress()
		}
		chunk := e.chunk(b, compress, opts.UseS2 != nil && opts.UseS2())
		digest.Add(chunk)
		sum.Chunks++
		sum.Bytes += uint64(len(chunk))
		b.reset()
		return emit(chunk)
	}
	for run := range buffer.pages.Runs() {
		for index := run.First; index < run.First+run.Count; index++ {
			if err := e.addPage(buffer, index, opts.ChangedLines, &sum, flush); err != nil {
				return sum, fmt.Errorf("encode guest RAM: %w", err)
			}
		}
	}
	for _, b := range []*batch{&e.whole, &e.lines} {
		if err := flush(b); err != nil {
			return sum, fmt.Errorf("encode guest RAM: %w", err)
		}
	}
	sum.Checksum = digest.Sum()
	return sum, nil
}

// maxPatchLines is the most changed lines for which a page is not sent whole.
const maxPatchLines = pageLines * 3 / 4

// addPage adds a buffered page to the batch of whole pages or to that of lines, after flushing a full batch.
func (e *Encoder) addPage(buffer *DirtyPageBuffer, index uint64, useCache bool, sum *EncodeSummary, flush func(*batch) error) error {
	page := buffer.page(index)
	zero := bytes.Equal(page, zeroPage[:])
	if zero { // the destination frees the page, and a patch must not need memory
		buffer.sent.forget(index)
	} else if useCache {
		if lines, known := buffer.sent.replace(index, page); known && bits.OnesCount64(lines) <= maxPatchLines {
			if len(e.lines.payload)+PageSize > blockSize || len(e.lines.parts)+pageLines/2 > maxRuns {
				if err := flush(&e.lines); err != nil {
					return err
				}
			}
			for first, count := range runsOf(lines | lines<<1&(lines>>1)) { // a gap of one line costs less than another run
				e.lines.add(PageRun{index*pageLines + first, count}, false, page[first*lineSize:][:count*lineSize])
			}
			sum.Patched++
			return nil
		}
	}
	return e.whole.addPage(index, zero, page, sum, flush)
}

func (b *batch) addPage(index uint64, zero bool, page []byte, sum *EncodeSummary, flush func(*batch) error) error {
	if !zero && len(b.payload)+PageSize > blockSize || len(b.parts) == maxRuns && !b.extends(index, zero) {
		if err := flush(b); err != nil {
			return err
		}
	}
	if b.add(PageRun{index, 1}, zero, page); zero {
		sum.ZeroPages++
	} else {
		sum.Pages++
	}
	return nil
}

// extends reports whether a unit continues the last run.
func (b *batch) extends(index uint64, zero bool) bool {
	if len(b.parts) == 0 {
		return false
	}
	last := b.parts[len(b.parts)-1]
	return last.zero == zero && last.First+last.Count == index && last.Count < zeroBit-1
}

func (b *batch) add(run PageRun, zero bool, content []byte) {
	if b.extends(run.First, zero) {
		b.parts[len(b.parts)-1].Count += run.Count
	} else {
		b.parts = append(b.parts, chunkRun{run, zero})
	}
	if !zero {
		b.payload = append(b.payload, content...)
	}
}

// chunk encodes a batch.
func (e *Encoder) chunk(b *batch, compress, useS2 bool) Chunk {
	start := chunkHeaderSize + len(b.parts)*runSize
	out := append(e.out[:0], make([]byte, start)...)
	flags := byte(0)
	if compress && len(b.payload) > 0 && e.shouldTryCompression() {
		if useS2 { // out has capacity for the worst case
			out, flags = out[:start+len(s2.Encode(out[start:cap(out)], b.payload))], flagS2
		} else {
			out, flags = e.compressor.EncodeAll(b.payload, out), flagZstd
		}
		if saved := len(b.payload) - (len(out) - start); saved < len(b.payload)/8 {
			out, flags, e.skip = out[:start], 0, 7
		}
	}
	if flags == 0 {
		out = append(out, b.payload...)
	}
	out[8], out[9], out[10] = chunkVersion, flags, b.unit
	binary.LittleEndian.PutUint32(out[12:], uint32(len(b.parts)))
	binary.LittleEndian.PutUint32(out[16:], uint32(len(out)-start))
	binary.LittleEndian.PutUint32(out[20:], uint32(len(b.payload)))
	for i, p := range b.parts {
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

// EncodePageRuns reads the given pages of image and passes them to emit as uncompressed chunks in the
// format of Encoder.Encode. It is used to save pages before they are overwritten, so that they can
// be restored. The runs must be in ascending order.
func EncodePageRuns(image io.ReaderAt, runs []PageRun, emit func(Chunk) error) (sum EncodeSummary, err error) {
	e, digest, page := &Encoder{}, NewChunkStreamChecksum(), make([]byte, PageSize)
	flush := func(b *batch) error {
		chunk := e.chunk(b, false, false)
		digest.Add(chunk)
		sum.Chunks++
		sum.Bytes += uint64(len(chunk))
		b.reset()
		return emit(chunk)
	}
	for _, run := range runs {
		for index := run.First; index < run.First+run.Count; index++ {
			if _, err := image.ReadAt(page, int64(index*PageSize)); err != nil {
				return sum, fmt.Errorf("read page %d of guest RAM: %w", index, err)
			}
			if err := e.whole.addPage(index, bytes.Equal(page, zeroPage[:]), page, &sum, flush); err != nil {
				return sum, err
			}
		}
	}
	if len(e.whole.parts) > 0 {
		if err := flush(&e.whole); err != nil {
			return sum, err
		}
	}
	sum.Checksum = digest.Sum()
	return sum, nil
}
