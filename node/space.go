package node

import (
	"context"
	"fmt"
	"maps"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"vmctl/node/task"
	"vmctl/vm"
	"vmctl/vm/disk"
)

const (
	// alarmDiskLow is active while a file system with guest disks is low on space. It warns before
	// guests are paused and replicas become outdated for lack of space.
	alarmDiskLow       = "disk-low"
	spaceCheckInterval = time.Second
	// maxLowSpaceThreshold caps the alarm threshold on large file systems.
	maxLowSpaceThreshold = 10 << 30
)

// isSpaceLow reports whether free space is below 5% of total, capped at maxLowSpaceThreshold. If
// space was already low, the threshold is 20% higher so that the alarm does not flap.
func isSpaceLow(free, total int64, wasLow bool) bool {
	threshold := min(total/20, maxLowSpaceThreshold)
	if wasLow {
		threshold += threshold / 5
	}
	return free < threshold
}

// watchSpace updates alarmDiskLow until ctx is done.
func (n *Node) watchSpace(ctx context.Context) {
	low := map[string]bool{}
	task.Every(ctx, spaceCheckInterval, func() {
		var texts []string
		for _, space := range disk.SpaceByFileSystem(ctx, n.diskDirectories(), spaceCheckInterval) { // writers to a failed directory report its error
			dir, free, total := space.Dir, space.Free, space.Total
			if low[dir] = isSpaceLow(free, total, low[dir]); low[dir] {
				texts = append(texts, fmt.Sprintf("only %v of %v are free at %s", vm.Size(free)/vm.MiB*vm.MiB, vm.Size(total)/vm.MiB*vm.MiB, dir))
			}
		}
		n.alarms.RaiseOrClear(alarmDiskLow, "", len(texts) > 0, strings.Join(texts, ", and ")+". When it is full, guests that write are paused, and replicas on this node become outdated")
	})
}

// diskDirectories returns the directories that hold guest disks:
// the state directory and the directories of disks stored elsewhere.
func (n *Node) diskDirectories() []string {
	dirs := []string{n.config.StateDir}
	for _, g := range n.guests.List() {
		for _, d := range g.State().LocalState().DiskFiles() {
			if !disk.IsHostDevice(d.Path) {
				dirs = append(dirs, filepath.Dir(d.Path))
			}
		}
	}
	return append(dirs, slices.Sorted(maps.Values(n.pools.SharedDirs()))...)
}
