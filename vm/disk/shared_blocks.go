package disk

import (
	"cmp"
	"context"
	"maps"
	"os"
	"slices"
	"sync"
	"time"

	"vmctl/store/mounts"
	"vmctl/store/sparse"
)

// SharedBlocks counts the space that disks still have to allocate, because they share blocks: what they would take in addition
// if they had been copied. The zero value has counted nothing. It is safe for concurrent use.
type SharedBlocks struct {
	mu      sync.Mutex
	counted map[string]bool // the disks' paths
	owed    map[any]int64   // by spaceID; has no zeroes
}

// Owed returns the last count for the file system of path.
func (s *SharedBlocks) Owed(path string) int64 {
	if !s.HasAny() {
		return 0
	}

	ctx, cancel := context.WithTimeout(context.Background(), sharingStatTimeout)
	defer cancel()
	id, _ := WithinDeadline(ctx, "the device of "+path, func() (any, error) { return spaceID(path), nil }) // nothing is owed on a dead mount

	s.mu.Lock()
	defer s.mu.Unlock()
	return s.owed[id]
}

// HasAny reports whether any disk is known to share blocks.
func (s *SharedBlocks) HasAny() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return len(s.owed) > 0
}

// Count reads the extents of all disks. images are the files from which some of them were made, and which nothing overwrites.
func (s *SharedBlocks) Count(ctx context.Context, disks, images []string) {
	counted := map[string]bool{}
	ofDisks := map[any][]sparse.Range{}
	for _, path := range disks {
		if !counted[path] {
			counted[path] = true
			file := sharingOf(ctx, path)
			ofDisks[file.space] = append(ofDisks[file.space], file.extents...)
		}
	}

	ofImages := map[any][]sparse.Range{}
	for _, path := range slices.Compact(slices.Sorted(slices.Values(images))) {
		if !counted[path] {
			file := sharingOf(ctx, path)
			ofImages[file.space] = append(ofImages[file.space], file.extents...)
		}
	}

	owed := map[any]int64{}
	for space, extents := range ofDisks {
		if len(extents) > 0 {
			owed[space] = owedBytes(extents, ofImages[space])
		}
	}
	if ctx.Err() != nil {
		return
	}

	s.mu.Lock()
	defer s.mu.Unlock()
	s.counted, s.owed = counted, owed
}

// CatchUp allows for the disks that have come or gone since the last count. Usually it reads only the new ones.
func (s *SharedBlocks) CatchUp(ctx context.Context, disks, images []string) {
	s.mu.Lock()
	gone, isFirst := maps.Clone(s.counted), s.counted == nil
	s.mu.Unlock()

	var added []string
	for _, path := range disks {
		if !gone[path] {
			added = append(added, path)
		}
	}
	for _, path := range disks {
		delete(gone, path)
	}
	if isFirst || (len(gone) > 0 && s.HasAny()) {
		s.Count(ctx, disks, images)
		return
	}

	for _, path := range added {
		s.add(path, sharingOf(ctx, path))
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	maps.DeleteFunc(s.counted, func(path string, _ bool) bool { return gone[path] })
}

// add counts a new disk, whose shared blocks were another file's before.
func (s *SharedBlocks) add(path string, file sharing) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.counted[path] && len(file.extents) > 0 {
		s.owed[file.space] += totalLength(file.extents)
	}
	s.counted[path] = true
}

// owedBytes returns what disks allocate if they overwrite all their shared extents. The last one to overwrite a block does so in
// place, unless another file has it too. That is an image, or an unknown file if the block seems to be of one disk alone.
func owedBytes(ofDisks, ofImages []sparse.Range) int64 {
	slices.SortFunc(ofDisks, func(a, b sparse.Range) int { return cmp.Compare(a.Start, b.Start) })
	var ofSeveral []sparse.Range
	var end int64
	for _, extent := range ofDisks {
		if extent.Start < end {
			ofSeveral = append(ofSeveral, sparse.Between(extent.Start, min(extent.End, end)))
		}
		end = max(end, extent.End)
	}

	images := sparse.Merge(ofImages)
	inPlace := totalLength(images.Union(sparse.Merge(ofSeveral))) - totalLength(images)
	return totalLength(ofDisks) - inPlace
}

func totalLength(ranges []sparse.Range) (bytes int64) {
	for _, r := range ranges {
		bytes += r.Len()
	}
	return bytes
}

// sharing has a file's shared extents.
type sharing struct {
	space   any // see spaceID
	extents []sparse.Range
}

const (
	// sharingStatTimeout keeps a dead mount from delaying the count of the other file systems.
	sharingStatTimeout = time.Second
	// sharingScanTimeout suffices for millions of extents.
	sharingScanTimeout = time.Minute
)

// sharingOf returns the zero value for what is no file, cannot share blocks or does not answer.
func sharingOf(ctx context.Context, path string) sharing {
	if IsVolume(path) {
		return sharing{}
	}

	brief, cancel := context.WithTimeout(ctx, sharingStatTimeout)
	defer cancel()
	mayShare, _ := WithinDeadline(brief, "the type of "+path, func() (bool, error) {
		info, err := os.Stat(path)
		if err != nil || !info.Mode().IsRegular() {
			return false, err
		}
		fs, err := mounts.Statfs(path)
		return fs.ReportsSharedBlocks(), err
	})
	if !mayShare {
		return sharing{}
	}

	ctx, cancel = context.WithTimeout(ctx, sharingScanTimeout)
	defer cancel()
	found, _ := WithinDeadline(ctx, "the extents of "+path, func() (sharing, error) {
		file, err := os.Open(path)
		if err != nil {
			return sharing{}, err
		}
		defer file.Close()
		extents, err := sparse.SharedExtents(int(file.Fd()))
		return sharing{spaceID(path), extents}, err
	})
	return found
}

// SharedBytes returns how many of a file's allocated bytes it shares with other files.
func SharedBytes(ctx context.Context, path string) int64 {
	return totalLength(sharingOf(ctx, path).extents)
}
