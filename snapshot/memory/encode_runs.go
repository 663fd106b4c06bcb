package memory

import (
	"bytes"
	"fmt"
	"io"
)

// EncodePageRuns reads the given pages of image and passes them to emit as uncompressed chunks in the
// format of Encoder.Encode. It is used to save pages before they are overwritten, so that they can
// be restored. The runs must be in ascending order.
func EncodePageRuns(image io.ReaderAt, runs []PageRun, emit func(Chunk) error) (sum EncodeSummary, err error) {
	e, digest, page := &Encoder{pages: make([]byte, 0, blockSize)}, NewChunkStreamChecksum(), make([]byte, PageSize)
	flush := func() error {
		chunk := e.chunk(false, false)
		digest.Add(chunk)
		sum.Chunks++
		sum.Bytes += uint64(len(chunk))
		e.pages, e.parts = e.pages[:0], e.parts[:0]
		return emit(chunk)
	}
	for _, run := range runs {
		for index := run.First; index < run.First+run.Count; index++ {
			if _, err := image.ReadAt(page, int64(index*PageSize)); err != nil {
				return sum, fmt.Errorf("read page %d of guest RAM: %w", index, err)
			}
			zero := bytes.Equal(page, zeroPage[:])
			if !e.fits(index, zero) {
				if err := flush(); err != nil {
					return sum, err
				}
			}
			if e.add(index, zero, page); zero {
				sum.ZeroPages++
			} else {
				sum.Pages++
			}
		}
	}
	if len(e.parts) > 0 {
		if err := flush(); err != nil {
			return sum, err
		}
	}
	sum.Checksum = digest.Sum()
	return sum, nil
}
