package memory

import (
	"bytes"
	"context"
	"encoding/binary"
	"fmt"
	"io"
	"math/bits"
	"sync"

	"github.com/cespare/xxhash/v2"
	"github.com/klauspost/compress/s2"
	"github.com/klauspost/compress/zstd"
)

// EncodeOptions control the compression of chunks.
type EncodeOptions struct {
	Compress bool // use zstd level 1 where it saves at least an eighth
	// ShouldCompress, if not nil, overrides Compress and is called between chunks.
	ShouldCompress func() bool
	// UseS2, if not nil, reports whether to compress the next chunk with S2, which saves less than
	// zstd but is much faster.
	UseS2 func() bool
	// ChangedLines sends only the changed lines of a page that was sent before. The destination must apply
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

// chunkEncoder holds the buffers with which one thread encodes chunks, less than 2 MiB.
type chunkEncoder struct {
	compressor *zstd.Encoder // nil until it is needed
	out        []byte        // header and runs, then the stored payload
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

var chunkEncoders = sync.Pool{New: func() any {
	return &chunkEncoder{out: make([]byte, 0, MaxChunkSize+4096), lines: batch{unit: unitLines}}
}}

// newChunkEncoder takes an encoder from the pool. The caller must call release.
func newChunkEncoder() *chunkEncoder { return chunkEncoders.Get().(*chunkEncoder) }

func (e *chunkEncoder) release() {
	e.whole.reset()
	e.lines.reset()
	e.skip = 0
	chunkEncoders.Put(e)
}

// zeroPage is a page of zeros. It must never be modified.
var zeroPage [PageSize]byte

// Encode passes the buffer's pages to emit as chunks. Each chunk is valid only until emit returns.
// Encode stops at the first error from emit. Calls of emit may come from several goroutines, but never overlap.
func Encode(ctx context.Context, buffer *DirtyPageBuffer, opts EncodeOptions, emit func(Chunk) error) (EncodeSummary, error) {
	if opts.ChangedLines {
		buffer.sent.beginRound()
	} else {
		buffer.sent.drop()
	}

	var chunks, size uint64
	digest := NewChunkStreamChecksum()
	job := &encodeJob{buffer: buffer, opts: opts}
	err := job.run(ctx, func(chunk Chunk) error {
		digest.Add(chunk)
		chunks++
		size += uint64(len(chunk))
		return emit(chunk)
	})

	sum := job.counts
	sum.Chunks = chunks
	sum.Bytes = size
	sum.Checksum = digest.Sum()
	if err != nil {
		return sum, fmt.Errorf("encode guest RAM: %w", err)
	}

	return sum, nil
}

// maxPatchLines is the most changed lines for which a page is not sent whole.
const maxPatchLines = pageLines * 3 / 4

// addPage adds a buffered page to the batch of whole pages or to that of lines, after flushing a full batch.
func (e *chunkEncoder) addPage(buffer *DirtyPageBuffer, index uint64, useCache bool, sum *EncodeSummary, flush func(*batch) error) error {
	page := buffer.page(index)
	zero := bytes.Equal(page, zeroPage[:])
	if zero { // the destination frees the page, and a patch must not need memory
		buffer.sent.forget(index)
	} else if useCache {
		lines := buffer.sent.replace(index, page)
		if bits.OnesCount64(lines) <= maxPatchLines {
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

// chunk encodes a batch. codec is flagZstd, flagS2, or 0 for no compression.
func (e *chunkEncoder) chunk(b *batch, codec byte) (_ Chunk, err error) {
	if codec == flagZstd && e.compressor == nil {
		e.compressor, err = zstd.NewWriter(nil, zstd.WithEncoderLevel(zstd.SpeedFastest),
			zstd.WithEncoderConcurrency(1), zstd.WithWindowSize(blockSize), zstd.WithEncoderCRC(false), zstd.WithLowerEncoderMem(true))
		if err != nil {
			return nil, fmt.Errorf("set up compression of guest RAM: %w", err)
		}
	}

	start := chunkHeaderSize + len(b.parts)*runSize
	out := append(e.out[:0], make([]byte, start)...)
	flags := byte(0)
	if codec != 0 && len(b.payload) > 0 && e.shouldTryCompression() {
		if codec == flagS2 { // out has capacity for the worst case
			//lint:ignore SA1019 The protocol between hosts specifies S2.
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
	return Chunk(out), nil
}

// shouldTryCompression returns false for a few chunks after one that did not shrink. That saves CPU
// time, because incompressible memory such as cached media or encrypted data tends to be
// contiguous.
func (e *chunkEncoder) shouldTryCompression() bool {
	if e.skip > 0 {
		e.skip--
		return false
	}
	return true
}

// EncodePageRuns reads the given pages of image and passes them to emit as uncompressed chunks in the
// format of Encode. It is used to save pages before they are overwritten, so that they can
// be restored. The runs must be in ascending order.
func EncodePageRuns(image io.ReaderAt, runs []PageRun, emit func(Chunk) error) (sum EncodeSummary, err error) {
	e := newChunkEncoder()
	defer e.release()

	digest := NewChunkStreamChecksum()
	page := make([]byte, PageSize)
	flush := func(b *batch) error {
		chunk, err := e.chunk(b, 0)
		if err != nil {
			return err
		}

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
