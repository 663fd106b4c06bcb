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
