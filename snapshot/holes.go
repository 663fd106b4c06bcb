package snapshot

import (
	"context"
	"errors"
	"io"

	"vmctl/snapshot/repository"
	"vmctl/store/sparse"
)

// DiskDataSize returns how many bytes of a disk are not holes. A restore or an export reads that
// many.
func (s *Store) DiskDataSize(ctx context.Context, snapshotKey, diskName string) (int64, error) {
	stream, err := s.OpenDisk(ctx, snapshotKey, diskName)
	if err != nil {
		return 0, err
	}
	_, bytes, err := scan(stream)
	return bytes, err
}

// scannedSource reads a disk or a copy of memory whose data ranges have already been listed, so
// that they need not be searched for again.
type scannedSource struct {
	io.ReaderAt
	runs sparse.Ranges
}

// NextDataRange implements repository.SparseSource.
func (s scannedSource) NextDataRange(from int64) (sparse.Range, error) {
	run, found := s.runs.Next(from)
	if !found {
		return sparse.Range{}, io.EOF
	}
	return sparse.Between(max(from, run.Start), run.End), nil
}

// scan lists the ranges of source that are not holes, and returns their total length. The content
// of source must not change.
func scan(source repository.SparseSource) (scanned scannedSource, bytes int64, err error) {
	scanned.ReaderAt = source
	for at := int64(0); ; {
		run, err := source.NextDataRange(at)
		if errors.Is(err, io.EOF) {
			return scanned, bytes, nil
		}
		if err != nil {
			return scanned, bytes, err
		}
		scanned.runs = append(scanned.runs, run)
		bytes, at = bytes+run.Len(), run.End
	}
}
