package repository

import (
	"io"

	"vmctl/store/sparse"
)

// DeltaRestoreTarget is a destination that already has content, which WriteDifferencesTo reads to
// avoid needless writes.
type DeltaRestoreTarget interface {
	io.ReaderAt
	SparseRestoreTarget
	// HasData reports whether [from, end) may contain non-zero bytes. It does not return where the
	// data ends, because tmpfs would have to examine every page to find out.
	HasData(from, end int64) (bool, error)
}

// WriteDifferencesTo makes the target's content equal to the stream. The target must be at least as
// long as the stream. If differingExtents is not nil, the caller guarantees that the target differs
// only in those extents, and only they are written. Otherwise WriteDifferencesTo reads the target
// and writes only the blocks whose hashes differ.
func (s *SnapshotStreamReader) WriteDifferencesTo(to DeltaRestoreTarget, differingExtents sparse.Ranges) error {
	if differingExtents != nil {
		return s.WriteTo(to, differingExtents)
	}
	return s.forEachPiece(sparse.Ranges{sparse.Between(0, s.tree.size)}, func(s *SnapshotStreamReader, from, end int64, buf []byte) error {
		if end-from > int64(len(buf)) { // a long hole
			return to.PunchHole(from, end-from)
		}
		hasData, err := to.HasData(from, end)
		if err != nil {
			return err
		}
		if !hasData {
			return s.write(to, from, end, buf)
		}
		return s.syncRange(to, from, end, buf)
	})
}

func (s *SnapshotStreamReader) syncRange(to DeltaRestoreTarget, from, end int64, buf []byte) error {
	if _, err := to.ReadAt(buf[:end-from], from); err != nil {
		return err
	}
	block := int64(s.tree.block)
	for at := from; at < end; at += block {
		current := buf[at-from : min(at+block, end)-from]
		want, err := s.tree.hashAt(s.ctx, 0, at/block)
		if err == nil && hashOf(current) != want {
			err = s.write(to, at, at+int64(len(current)), current)
		}
		if err != nil {
			return err
		}
	}
	return nil
}
