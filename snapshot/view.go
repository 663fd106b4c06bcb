package snapshot

import (
	"context"

	"vmctl/store/sparse"
)

// DiskView reads a captured disk for a copy that needs no snapshot. It is safe for concurrent use.
type DiskView struct{ source viewSource }

// NewDiskView returns a view that calls open for its first read, and again after a failure.
func NewDiskView(ctx context.Context, open func(context.Context) (PointInTimeDiskReader, error)) *DiskView {
	return &DiskView{viewSource{ctx: ctx, open: open}}
}

// ReadAt implements io.ReaderAt.
func (v *DiskView) ReadAt(p []byte, off int64) (int, error) { return v.source.ReadAt(p, off) }

// DataRanges lists the ranges that may be non-zero.
func (v *DiskView) DataRanges() (sparse.Ranges, error) {
	scanned, _, err := scan(&v.source)
	return scanned.runs, err
}

// OverwrittenRanges lists what a running guest has written since the capture. It fails if a write may have been missed.
func (v *DiskView) OverwrittenRanges() (ranges sparse.Ranges, err error) {
	err = v.source.withRetry(func(reader PointInTimeDiskReader) (err error) {
		ranges, err = DirtyExtents(reader.OverwrittenBlocks)
		return err
	})
	return ranges, err
}

// Close closes the connections, which fails the reads that are under way.
func (v *DiskView) Close() error { return v.source.close() }
