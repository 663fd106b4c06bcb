package snapshot

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"slices"

	"vmctl/snapshot/repository"
	"vmctl/store/sparse"
	"vmctl/vm/memory"
)

// HasSnapshotWithMemory reports whether the guest has a snapshot with this ID that includes its
// memory.
func (s *Store) HasSnapshotWithMemory(ctx context.Context, guestUUID, snapshotID string) bool {
	stored := s.find(ctx, guestUUID, snapshotID)
	if stored == nil {
		return false
	}
	_, has := stored.Part(memoryPart)
	return has
}

// errMaybeModified means that a disk's file cannot be shown to be unchanged.
var errMaybeModified = errors.New("the disk may have been modified")

// StoppedDiskChanges returns an empty list of changed extents if a stopped guest's disk file has
// the same fingerprint (see Record.Files) as in the base snapshot. Otherwise the disk may have
// changed, and StoppedDiskChanges returns an error.
func (s *Store) StoppedDiskChanges(ctx context.Context, current Record, diskIndex int, baseSnapshotID string) (sparse.Ranges, error) {
	stored := s.find(ctx, current.VM, baseSnapshotID)
	if stored == nil || current.Files[diskIndex] == "" {
		return nil, errMaybeModified
	}
	earlier, err := FromRepositorySnapshot(*stored)
	if err != nil {
		return nil, err
	}
	i := slices.Index(earlier.Disks, current.Disks[diskIndex])
	if i < 0 || i >= len(earlier.Files) || earlier.Files[i] != current.Files[diskIndex] {
		return nil, errMaybeModified
	}
	return sparse.Ranges{}, nil
}

// copiedExtents returns the byte ranges of guest RAM that were copied into content, or nil if all
// of the RAM was copied.
func copiedExtents(content *memory.CapturedRAM) sparse.Ranges {
	runs, partial := content.CopiedPageRuns()
	if !partial {
		return nil
	}
	return PageExtents(slices.Values(runs))
}

// PageExtents converts runs of pages to byte extents.
func PageExtents(runs iter.Seq[memory.PageRun]) sparse.Ranges {
	extents := sparse.Ranges{}
	for run := range runs {
		start := int64(run.First * memory.PageSize)
		extents = append(extents, sparse.Range{Start: start, End: start + int64(run.Count*memory.PageSize)})
	}
	return extents
}

// setMemoryBase prepares w for an incremental memory snapshot, in which t.Memory holds only the
// changed pages. The writer then takes all other pages from the earlier snapshot t.MemoryBaseSnapshotID.
// setMemoryBase returns memory.ErrPageNotCaptured if the earlier snapshot no longer exists.
func (s *Store) setMemoryBase(ctx context.Context, w *repository.SnapshotWriter, t PutRequest) error {
	if t.Memory == nil || t.MemoryBaseSnapshotID == "" {
		return nil
	}
	base := s.find(ctx, t.VM, t.MemoryBaseSnapshotID)
	if base == nil {
		return fmt.Errorf("the base snapshot of the memory is gone: %w", memory.ErrPageNotCaptured)
	}
	err := w.SetStreamParentSnapshot(ctx, memoryPart, base)
	if errors.Is(err, repository.ErrNotFound) {
		err = errors.Join(memory.ErrPageNotCaptured, err)
	}
	return err
}
