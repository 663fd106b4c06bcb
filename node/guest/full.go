package guest

import (
	"context"
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"vmctl/node/state"
	"vmctl/vm"
	"vmctl/vm/disk"
)

const (
	roomEvery = time.Second // between checks for free space
	tryMost   = time.Minute // between retries, if free space does not help
	// minFreeSpace is how much must be free on a previously full file system before the guest is
	// continued. One percent of the file system also suffices.
	roomEnough = 256 << 20
)

// diskFullHandler continues a guest that QEMU paused because the host ran out of disk space.
type fullDisk struct {
	*Guest
	machine *state.Machine

	look  <-chan time.Time // next space check; nil unless paused for lack of space
	tried time.Time
	wait  time.Duration // delay after lastRetry; doubles, since quotas are invisible
}

// onRunState raises the disk-error alarm while the guest is paused by an I/O error, and clears it
// otherwise.
func (f *fullDisk) hears(ctx context.Context, now vm.RunState) {
	f.look = nil
	name, way := f.Name(), ""
	if now == vm.StateIOError {
		lacks, err := vm.LacksRoom(ctx, f.machine.Machine)
		if err != nil {
			f.Log.Warn("cannot find out why a guest stands still", "error", err)
		}
		dirs := strings.Join(diskDirs(f.Guest), " and ")
		way = fmt.Sprintf("Check %s for a full file system or a disk fault, then run `vmctl vm unpause %s`", dirs, name)
		if lacks {
			way = fmt.Sprintf("There is no room left in %s: make some, and %s goes on by itself", dirs, name)
			f.look = time.After(roomEvery)
		}
	}
	if time.Since(f.tried) > 2*tryMost {
		f.wait = 0
	}
	f.host.Alarms.Set("disk-error", name, now == vm.StateIOError, fmt.Sprintf("%s is paused, because this host could not write to its disk. %s", name, way))
}

// retryWrite continues the guest once there is free space, unless the user has paused it or it is
// being migrated.
func (f *fullDisk) writeAgain(ctx context.Context) {
	f.look = time.After(roomEvery)
	record := f.Now().Record
	if record.Paused != nil && *record.Paused || record.Move != nil || time.Since(f.tried) < f.wait || !roomIn(diskDirs(f.Guest)) {
		return
	}
	f.tried, f.wait = time.Now(), min(max(roomEvery, 2*f.wait), tryMost)
	ctx, cancel := context.WithTimeout(ctx, 5*time.Second)
	defer cancel()
	if err := vm.WriteAgain(ctx, f.machine.Machine); err != nil {
		f.Log.Warn("cannot have a guest go on whose disk has room again", "error", err)
	}
}

// FullDiskDirs returns the directories of the guest's disks, joined for display, if the guest is
// blocked by a lack of free space. Otherwise it returns "".
func NoRoom(ctx context.Context, g *Guest, m *state.Machine) string {
	dirs := diskDirs(g)
	if lacks, err := vm.LacksRoom(ctx, m.Machine); err != nil || !lacks || roomIn(dirs) {
		return ""
	}
	return strings.Join(dirs, " and ")
}

// diskDirs returns the directories that contain the guest's disks.
func diskDirs(g *Guest) (dirs []string) {
	for _, d := range g.Spec().Disks {
		if dir := filepath.Dir(g.Disk(d).Path); !slices.Contains(dirs, dir) {
			dirs = append(dirs, dir)
		}
	}
	return dirs
}

func roomIn(dirs []string) bool {
	return !slices.ContainsFunc(dirs, func(dir string) bool {
		free, total, err := disk.Space(dir)
		return err != nil || free < min(total/100, roomEnough)
	})
}
