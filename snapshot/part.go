package snapshot

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"slices"

	"vmctl/snapshot/memory"
	"vmctl/snapshot/repository"
)

// HasMemory reports whether the guest's snapshot id exists and includes memory.
func (s *Shelf) Remembers(ctx context.Context, vm, id string) bool {
	kept := s.find(ctx, vm, id)
	if kept == nil {
		return false
	}
	_, has := kept.Part(memoryPart)
	return has
}

// errMaybeModified means that a disk's file cannot be shown to be unchanged.
var errTouched = errors.New("it is not known whether the disk was written to")

// OfflineChanges returns empty extents if a disk of a stopped guest is unchanged since snapshot id,
// judging by Record.Files. It fails if the disk may have changed.
func (s *Shelf) Untouched(ctx context.Context, now Record, disk int, id string) (repository.Extents, error) {
	kept := s.find(ctx, now.VM, id)
	if kept == nil || now.Files[disk] == "" {
		return nil, errTouched
	}
	earlier, err := Parse(*kept)
	if err != nil {
		return nil, err
	}
	i := slices.Index(earlier.Disks, now.Disks[disk])
	if i < 0 || i >= len(earlier.Files) || earlier.Files[i] != now.Files[disk] {
		return nil, errTouched
	}
	return repository.Extents{}, nil
}

// copiedExtents returns the extents that a partial copy of memory contains, or nil if the copy is
// complete.
func copied(content *memory.Content) repository.Extents {
	runs, part := content.Runs()
	if !part {
		return nil
	}
	return Pages(slices.Values(runs))
}

// PageExtents converts runs of pages to byte extents.
func Pages(runs iter.Seq[memory.Run]) repository.Extents {
	extents := repository.Extents{}
	for run := range runs {
		start := int64(run.First * memory.PageSize)
		extents = append(extents, repository.Extent{Start: start, End: start + int64(run.Count*memory.PageSize)})
	}
	return extents
}

// setMemoryBase makes the writer take the pages that a partial copy of memory lacks from the base
// snapshot. It returns memory.ErrNotCopied if the base snapshot is gone.
func (s *Shelf) takeRest(ctx context.Context, w *repository.Writer, t Taking) error {
	if t.Memory == nil || t.Since == "" {
		return nil
	}
	rest := s.find(ctx, t.VM, t.Since)
	if rest == nil {
		return fmt.Errorf("the snapshot that has the rest is gone: %w", memory.ErrPart)
	}
	err := w.Since(ctx, memoryPart, rest)
	if errors.Is(err, repository.ErrNotFound) {
		err = errors.Join(memory.ErrPart, err)
	}
	return err
}
