package backup

import (
	"context"
	"fmt"

	"vmctl/snapshot"
	"vmctl/vm"
	"vmctl/vm/disk"
)

// snapshotsAlarmLow comes before snapshots have no room on this node.
const snapshotsAlarmLow = "snapshots-low"

// roomFor is how much the snapshots of a directory may take more, and of how much; tests have their own.
var roomFor = func(dir string) (left, total int64, err error) {
	free, total, err := disk.Space(dir)
	return max(0, free-snapshot.Spare(total)), total, err
}

// watchRoom raises the alarm, and ends it. What guests need is not for snapshots: these fail before.
func (s *Snapshots) watchRoom(ctx context.Context) error {
	left, total, err := roomFor(s.Commands.StateDir)
	if err != nil {
		return err
	}
	_, list, err := s.here(ctx)
	if err != nil {
		return err
	}
	var all []snapshot.Snapshot
	for _, one := range list {
		all = append(all, one.Snapshot)
	}
	next := snapshot.Next(all)
	s.low = len(all) > 0 && snapshot.Short(left, total, next, s.low)
	s.Alarms.Set(snapshotsAlarmLow, "", s.low, "snapshots and backups will soon have no room on this node: "+RoomText(left, next))
	return nil
}

// RoomText says what is left, and what the next snapshots will take of it.
func RoomText(left, next int64) string {
	text := fmt.Sprintf("%v are left for them", vm.Size(left)/vm.MiB*vm.MiB)
	if next >= int64(vm.MiB) {
		text += fmt.Sprintf(", and the next ones will add about %v", vm.Size(next)/vm.MiB*vm.MiB)
	}
	return text
}
