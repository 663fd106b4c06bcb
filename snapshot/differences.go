package snapshot

import (
	"context"
	"slices"

	"vmctl/store/sparse"
)

// DiskDifferences returns, by name, the ranges in which the disks of a capture may differ from those of a snapshot. It reads
// only hash trees. A disk has no entry if its size differs, or if its changes since a stored snapshot are unknown.
func (s *Store) DiskDifferences(ctx context.Context, capture PutRequest, snap Snapshot) map[string]sparse.Ranges {
	base, baseID := s.findBase(ctx, capture)
	if base == nil {
		return nil
	}

	found := map[string]sparse.Ranges{}
	for i, d := range capture.Disks {
		hasSameSize := slices.ContainsFunc(snap.Disks, func(o Disk) bool { return o.Name == d.Name && o.Size == d.Size })
		if !hasSameSize {
			continue
		}

		sinceBase, err := capture.DiskChangesSince(ctx, i, baseID)
		if err != nil || sinceBase == nil {
			continue
		}
		stream, err := s.OpenDisk(ctx, snap.Key, d.Name)
		if err != nil {
			continue
		}
		fromBase, err := s.differences(ctx, stream, diskPart+d.Name, []string{base.ID})
		if err == nil {
			found[d.Name] = fromBase.Union(sinceBase)
		}
	}
	return found
}

// DiskDataSizeIn is DiskDataSize for some ranges of a disk.
func (s *Store) DiskDataSizeIn(ctx context.Context, snapshotKey, diskName string, ranges sparse.Ranges) (bytes int64, _ error) {
	stream, err := s.OpenDisk(ctx, snapshotKey, diskName)
	if err != nil {
		return 0, err
	}

	for _, r := range ranges {
		runs, err := stream.DataRanges(r)
		if err != nil {
			return 0, err
		}
		for _, run := range runs {
			bytes += run.Len()
		}
	}
	return bytes, nil
}

// RestoreDiskRanges is RestoreDisk for some ranges of a disk. The file must be zero in them.
func (s *Store) RestoreDiskRanges(ctx context.Context, snapshotKey, diskName string, ranges sparse.Ranges, to RestoreTarget, onWrite func(int)) error {
	if len(ranges) == 0 {
		return nil
	}

	stream, err := s.OpenDisk(ctx, snapshotKey, diskName)
	if err != nil {
		return err
	}
	return stream.WriteTo(zeroedTarget{to, onWrite}, ranges)
}
