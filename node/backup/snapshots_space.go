package backup

import (
	"context"
	"fmt"

	"vmctl/snapshot"
	"vmctl/vm"
	"vmctl/vm/disk"
)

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
func (s *SnapshotManager) updateSpaceAlarm(ctx context.Context) error {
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
	s.Alarms.RaiseOrClear(alarmSnapshotsLow, "", s.lowSpace, "snapshots and backups will soon run out of space on this node: "+freeSpaceText(left, next))
	return nil
}

// freeSpaceText describes the space left and how much of it the next snapshots are expected to use.
func freeSpaceText(left, next int64) string {
	text := fmt.Sprintf("%v are left for them", vm.Size(left)/vm.MiB*vm.MiB)
	if next >= int64(vm.MiB) {
		text += fmt.Sprintf(", and the next ones will add about %v", vm.Size(next)/vm.MiB*vm.MiB)
	}
	return text
}
