package snapshot

import (
	"context"
	"errors"
	"io"
	"sort"

	"vmctl/snapshot/repository"
)

// Holes are the larger parts of a disk that have only zeroes. To find them takes a few reads.
func (s *Shelf) Holes(ctx context.Context, key, disk string) (repository.Extents, error) {
	stream, err := s.repository.OpenStream(ctx, key, diskPart+disk)
	if err != nil {
		return nil, err
	}
	return stream.Holes()
}

// DataSize returns how many bytes of a disk are not holes. A restore or an export reads that many.
func (s *Shelf) DataSize(ctx context.Context, key, disk string) (int64, error) {
	stream, err := s.OpenDisk(ctx, key, disk)
	if err != nil {
		return 0, err
	}
	_, bytes, err := scan(stream)
	return bytes, err
}

// scannedSource is a source whose runs of data are known, so the source is not searched again.
type scannedSource struct {
	io.ReaderAt
	runs repository.Extents
}

// Data implements repository.Source.
func (s scannedSource) Data(from int64) (repository.Extent, error) {
	i := sort.Search(len(s.runs), func(i int) bool { return s.runs[i].End > from })
	if i == len(s.runs) {
		return repository.Extent{}, io.EOF
	}
	return repository.Extent{Start: max(from, s.runs[i].Start), End: s.runs[i].End}, nil
}

// scan finds all runs of data in a source that does not change, and returns their total length.
func scan(source repository.Source) (scanned scannedSource, bytes int64, err error) {
	scanned.ReaderAt = source
	for at := int64(0); ; {
		run, err := source.Data(at)
		if errors.Is(err, io.EOF) {
			return scanned, bytes, nil
		}
		if err != nil {
			return scanned, bytes, err
		}
		scanned.runs = append(scanned.runs, run)
		bytes, at = bytes+run.End-run.Start, run.End
	}
}
