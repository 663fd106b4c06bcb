package guest

import (
	"context"
	"path/filepath"
	"time"

	"vmctl/node/task"
)

// OwedBytes returns how much of the free space at path the disks need to overwrite the blocks that they share. It reads no disk, and
// may be a few seconds behind.
func (a *Manager) OwedBytes(path string) int64 { return a.host.sharedBlocks.Owed(path) }

// OwedBytesNow is OwedBytes for an admission, which must not miss the disk that was created just before.
func (a *Manager) OwedBytesNow(ctx context.Context, path string) int64 {
	a.host.sharedBlocks.CatchUp(ctx, a.UsedDiskPaths(""), a.sourceImages())
	return a.OwedBytes(path)
}

func (a *Manager) sourceImages() (paths []string) {
	for _, g := range a.List() {
		for _, d := range g.Spec().Disks {
			if filepath.IsAbs(d.Image) {
				paths = append(paths, d.Image)
			}
		}
	}
	return paths
}

const (
	sharedBlocksInterval = 2 * time.Second
	// unsharedInterval applies while no disk shares blocks. A user's tool may change that.
	unsharedInterval = time.Minute
	// sharedBlocksPause is the time between two counts, in durations of a count.
	sharedBlocksPause = 100
)

// CountSharedBlocks keeps OwedBytes up to date until ctx is done. It shrinks as the guests write.
func (a *Manager) CountSharedBlocks(ctx context.Context) {
	var last time.Time
	var pause time.Duration
	task.Every(ctx, sharedBlocksInterval, func() {
		age := time.Since(last)
		if age < pause || (age < unsharedInterval && !a.host.sharedBlocks.HasAny()) {
			a.host.sharedBlocks.CatchUp(ctx, a.UsedDiskPaths(""), a.sourceImages())
			return
		}

		last = time.Now()
		a.host.sharedBlocks.Count(ctx, a.UsedDiskPaths(""), a.sourceImages())
		pause = sharedBlocksPause * time.Since(last)
	})
}
