package snapshots

import (
	"context"
	"fmt"
	"time"

	"vmctl/node/task"
	"vmctl/snapshot"
	"vmctl/vm"
	"vmctl/vm/disk"
	"vmctl/vm/specs"
	"vmctl/vm/wait"
)

// spaceCheckInterval is how often watchSpace checks the free space.
const spaceCheckInterval = time.Second

// watchSpace calls abort when the free space in dir falls below the amount that must stay free for
// guest disks. The first check runs before watchSpace returns.
func watchSpace(ctx context.Context, dir string, abort context.CancelCauseFunc) (stop func()) {
	abortIfLow := func() bool {
		free, total, err := disk.FileSystemSpace(dir)
		if err != nil || free >= snapshot.ReservedFreeBytes(total) {
			return false
		}
		abort(fmt.Errorf("%w: only %v free in %s, which is reserved for guests", vm.ErrNoSpace, specs.Size(free)/specs.MiB*specs.MiB, dir))
		return true
	}
	if abortIfLow() {
		return func() {}
	}
	return task.Start(ctx, func(ctx context.Context) {
		for ctx.Err() == nil && !abortIfLow() {
			wait.Sleep(ctx, spaceCheckInterval)
		}
	})
}

// causeOr returns the cause of ctx's cancellation, or err if ctx is still active.
func causeOr(ctx context.Context, err error) error {
	if cause := context.Cause(ctx); cause != nil {
		return cause
	}
	return err
}

// alarmSnapshotsLow is the alarm kind raised before this node runs out of space for snapshots.
const alarmSnapshotsLow = "snapshots-low"

// snapshotSpace returns the space still available to snapshots in dir, and the size of the file
// system. Tests replace it.
var snapshotSpace = func(dir string) (left, total int64, err error) {
	free, total, err := disk.FileSystemSpace(dir)
	return max(0, free-snapshot.ReservedFreeBytes(total)), total, err
}

// updateSpaceAlarm raises or clears the alarm that snapshots are running out of space. The free
// space that is reserved for guest disks does not count, because snapshots may not use it.
func (s *Stores) updateSpaceAlarm(ctx context.Context) error {
	left, total, err := snapshotSpace(s.StateDir)
	if err != nil {
		return err
	}
	_, list, err := s.listLocal(ctx)
	if err != nil {
		return err
	}
	var all []snapshot.Snapshot
	for _, snap := range list {
		all = append(all, snap.Snapshot)
	}
	next := snapshot.EstimateRepositoryGrowth(all)
	s.lowSpace = len(all) > 0 && snapshot.IsSpaceLow(left, total, next, s.lowSpace)
	s.Alarms.RaiseOrClear(alarmSnapshotsLow, "", s.lowSpace, "snapshots and backups will soon run out of space on this node: "+FreeSpaceText(left, next))
	return nil
}

// FreeSpaceText describes the space left and how much of it the next snapshots are expected to use.
func FreeSpaceText(left, next int64) string {
	text := fmt.Sprintf("%v are left for them", specs.Size(left)/specs.MiB*specs.MiB)
	if next >= int64(specs.MiB) {
		text += fmt.Sprintf(", and the next ones will add about %v", specs.Size(next)/specs.MiB*specs.MiB)
	}
	return text
}
