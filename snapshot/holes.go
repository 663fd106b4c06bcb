package snapshot

import (
	"context"
	"errors"
	"io"
	"sort"

	"vmctl/snapshot/repository"
)

// DiskHoles returns the large all-zero ranges of a snapshot's disk. It needs only a few reads.
func (s *Store) DiskHoles(ctx context.Context, snapshotKey, diskName string) (repository.Extents, error) {
	stream, err := s.repository.OpenStream(ctx, snapshotKey, diskPart+diskName)
	if err != nil {
		return nil, err
	}
	return stream.Holes()
}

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
	runs repository.Extents
}

// NextDataRange implements repository.SparseSource.
func (s scannedSource) NextDataRange(from int64) (repository.Extent, error) {
	i := sort.Search(len(s.runs), func(i int) bool { return s.runs[i].End > from })
	if i == len(s.runs) {
		return repository.Extent{}, io.EOF
	}
	return repository.Extent{Start: max(from, s.runs[i].Start), End: s.runs[i].End}, nil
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
		bytes, at = bytes+run.End-run.Start, run.End
	}
}
