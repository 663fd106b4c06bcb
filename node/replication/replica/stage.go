package replica

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"vmctl/store/durable"
	"vmctl/vm/memory"
)

// staged is a checkpoint that is being received. It has no effect until it is committed. The
// receiver's goroutine owns it.
type staged struct {
	files   files
	begin   beginMessage
	loads   uint64        // Replica.loads at the start; a later reload deletes this checkpoint's files
	ram     *ramFile      // the RAM image; a new file for a full image
	delta   *durable.File // chunks of a delta; nil for a full image
	path    string        // file to remove if the checkpoint is discarded
	grant   *deltaGrant   // nil for a full image
	decoder *memory.Decoder
	digest  *memory.ChunkStreamChecksum
	runs    []memory.PageRun // pages that a delta overwrites

	chunks, pages, zeros uint64
	bytes                int64
	blob                 []byte
	keepFile             bool
	repeatsPages         bool          // a page is in more than one chunk; set by sortRuns
	driveWait            time.Duration // how long the commit has waited for the disks

	background errgroup.Group // stages a chunk; no other field may be used until it has been waited for
	chunkData  []byte         // the chunk that background stages
}

// foregroundChunks is how many chunks are staged before a second goroutine is worth its latency.
const foregroundChunks = 16

// addChunk stages a chunk, and may exchange m.Data for another buffer. A large checkpoint stages each chunk
// while the next is being received, so an error may be that of the previous chunk.
func (s *staged) addChunk(m *chunkMessage) error {
	if err := s.background.Wait(); err != nil {
		return err
	}
	if m.Index != s.chunks {
		return fmt.Errorf("got chunk %d of checkpoint %d/%d, expected chunk %d: %w", m.Index, m.Epoch, m.Sequence, s.chunks, errProtocol)
	}
	if s.chunks < foregroundChunks {
		return s.stageChunk(m.Data)
	}

	s.chunkData, m.Data = m.Data, s.chunkData
	s.background.Go(func() error { return s.stageChunk(s.chunkData) })
	return nil
}

// stageChunk fully verifies a chunk and stages it. For a delta it also reserves memory for the pages,
// because an allocation must not fail after the commit point.
func (s *staged) stageChunk(chunk memory.Chunk) error {
	index := s.chunks
	var previous memory.PageRun
	var image memory.DecodeTarget // a full image is written directly, since its file is unused before the commit
	if s.delta == nil {
		image = s.ram
	}
	err := s.decoder.CheckAndApply(chunk, func(e memory.DecodedPageRun) error {
		if s.delta != nil {
			s.addRun(withoutLastPageOf(previous, e.PageRun))
			previous = e.PageRun
		}
		if e.Patch {
			return s.checkPatchable()
		}
		if e.Zero {
			s.zeros += e.Count
			return nil
		}
		s.pages += e.Count
		if s.delta == nil {
			return nil
		}
		return s.ram.reserve(int64(e.First*memory.PageSize), int64(e.Count*memory.PageSize))
	}, image)
	if err != nil {
		return fmt.Errorf("stage chunk %d: %w", index, err)
	}
	s.bytes += int64(len(chunk))
	if err := s.checkSize(int64(len(chunk))); err != nil {
		return fmt.Errorf("stage chunk %d: %w", index, err)
	}
	s.digest.Add(chunk)
	s.chunks++
	if s.delta == nil {
		return nil
	}
	if err := s.files.writeFramed(s.delta, chunk); err != nil {
		return fmt.Errorf("stage chunk %d: %w", index, err)
	}
	return nil
}

// withoutLastPageOf shortens a run that starts in the page where the previous one ends, as runs of lines do.
func withoutLastPageOf(previous, run memory.PageRun) memory.PageRun {
	if run.First+1 == previous.First+previous.Count {
		return memory.PageRun{First: run.First + 1, Count: run.Count - 1}
	}

	return run
}

func (s *staged) checkPatchable() error {
	if s.delta == nil {
		return fmt.Errorf("a full image has parts of pages: %w", errDamaged)
	}
	return nil
}

// checkSize fails if the checkpoint being received has grown much larger than guest RAM, or the
// host is running out of memory. Pre-copy data for a full image is exempt, because each pass
// overwrites the same file.
func (s *staged) checkSize(added int64) error {
	switch {
	case s.delta == nil && s.begin.IsPrecopy:
	case s.bytes > s.begin.RAMSize+s.begin.RAMSize/8+memory.MaxChunkSize:
		return fmt.Errorf("%d bytes for %d of RAM: %w", s.bytes, s.begin.RAMSize, errDamaged)
	case s.delta != nil:
		return s.grant.take(added)
	}
	return nil
}

func (s *staged) addBlob(m *blobMessage) error {
	if err := s.background.Wait(); err != nil {
		return err
	}
	if m.Offset != int64(len(s.blob)) {
		return fmt.Errorf("got device state at offset %d, expected offset %d: %w", m.Offset, len(s.blob), errProtocol)
	}
	if len(s.blob)+len(m.Data) > maxBlob {
		return fmt.Errorf("device state of more than %d bytes: %w", maxBlob, errDamaged)
	}
	s.blob = append(s.blob, m.Data...)
	return nil
}

// verify checks the received data against the totals and checksums in end.
func (s *staged) verify(end *endMessage) error {
	if err := s.background.Wait(); err != nil {
		return err
	}
	if s.delta == nil && end.Chunks == 0 && len(end.BlobSum) == 0 { // the sender only announced a full image that does not fit; see offerEmptyImage
		return fmt.Errorf("%w when the sender asked; there is enough now", errNoMemory)
	}
	if end.Chunks != s.chunks || end.Pages != s.pages || end.Zeros != s.zeros || end.Checksum != s.digest.Sum() {
		return fmt.Errorf("received %d chunks, %d data pages and %d zero pages, expected %d, %d and %d: %w",
			s.chunks, s.pages, s.zeros, end.Chunks, end.Pages, end.Zeros, errDamaged)
	}
	blob, err := decompressState(s.blob, end)
	if err != nil {
		return fmt.Errorf("device state of %d bytes: %w: %w", len(s.blob), errDamaged, err)
	}
	s.blob, end.CompressedS2 = blob, false
	if !hasSum(s.blob, end.BlobSum) {
		return fmt.Errorf("device state of %d bytes: %w", len(s.blob), errDamaged)
	}
	return nil
}

// discard closes the files and, unless the checkpoint was committed, removes the staged file. It
// may be called more than once.
func (s *staged) discard() error {
	_ = s.background.Wait() // the chunk is discarded too
	if s.decoder == nil {
		return nil
	}
	s.decoder.Close()
	s.decoder = nil
	err := s.ram.Close()
	if s.delta != nil {
		err = errors.Join(err, s.delta.Close())
	}
	if !s.keepFile {
		err = errors.Join(err, s.files.remove(s.path))
	}
	return err
}

// chunkBuffer has room for a framed chunk.
type chunkBuffer [4 + memory.MaxChunkSize]byte

var chunkBuffers = sync.Pool{New: func() any { return new(chunkBuffer) }}

// writeFramed appends a chunk to a delta file, after its length.
func (f files) writeFramed(delta *durable.File, chunk memory.Chunk) error {
	if len(chunk) > memory.MaxChunkSize/8 { // a second system call costs less than a copy
		if err := f.write(delta, binary.LittleEndian.AppendUint32(nil, uint32(len(chunk)))); err != nil {
			return err
		}
		return f.write(delta, chunk)
	}

	buf := chunkBuffers.Get().(*chunkBuffer)
	defer chunkBuffers.Put(buf)
	return f.write(delta, append(binary.LittleEndian.AppendUint32(buf[:0], uint32(len(chunk))), chunk...))
}

// eachChunk calls use for each chunk of a staged delta.
func eachChunk(in io.Reader, use func(memory.Chunk) error) error {
	buf := chunkBuffers.Get().(*chunkBuffer)
	defer chunkBuffers.Put(buf)
	for {
		var length [4]byte
		if _, err := io.ReadFull(in, length[:]); err == io.EOF {
			return nil
		} else if err != nil {
			return fmt.Errorf("read staged delta: %w", err)
		}
		n := binary.LittleEndian.Uint32(length[:])
		if n > memory.MaxChunkSize {
			return fmt.Errorf("read staged delta: chunk of %d bytes: %w", n, errDamaged)
		}
		if _, err := io.ReadFull(in, buf[:n]); err != nil {
			return fmt.Errorf("read staged delta: %w", err)
		}
		if err := use(buf[:n]); err != nil {
			return err
		}
	}
}

// checkDelta verifies a delta file, possibly left by another process, against its record.
func checkDelta(delta io.ReadSeeker, c *commit) error {
	decoder := memory.NewDecoder(c.pages())
	defer decoder.Close()
	digest, chunks := memory.NewChunkStreamChecksum(), uint64(0)
	if _, err := delta.Seek(0, io.SeekStart); err != nil {
		return fmt.Errorf("read staged delta: %w", err)
	}
	if err := eachChunk(delta, func(chunk memory.Chunk) error {
		digest.Add(chunk)
		chunks++
		return decoder.Check(chunk, nil)
	}); err != nil {
		return err
	}
	if chunks != c.End.Chunks || digest.Sum() != c.End.Checksum {
		return fmt.Errorf("staged delta of checkpoint %d/%d: %w", c.Begin.Epoch, c.Begin.Sequence, errDamaged)
	}
	return nil
}

// applyDelta writes a verified delta to the image, starting from the delta's first chunk.
func applyDelta(delta io.ReadSeeker, decoder *memory.Decoder, target memory.DecodeTarget) error {
	if _, err := delta.Seek(0, io.SeekStart); err != nil {
		return fmt.Errorf("read staged delta: %w", err)
	}
	return eachChunk(delta, func(chunk memory.Chunk) error { return decoder.Apply(chunk, target) })
}
