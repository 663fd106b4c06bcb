package vm

import (
	"context"

	"vmctl/vm/qmp"
)

// DiskMirror returns a DiskMirror for the machine's disks. It does not contact QEMU.
func (m *Machine) DiskMirror(targetSocket, nbdSocket string) *DiskMirror {
	mirror := &DiskMirror{Monitor: lazyMonitor{m}, TargetSocket: targetSocket, NBDSocket: nbdSocket, DiskSlotNumbers: m.Spec().diskNumbers()}
	for _, d := range m.Spec().Disks {
		mirror.Disks = append(mirror.Disks, d.Name)
	}
	return mirror
}

// DiskWriteTracker returns a DiskWriteTracker for the machine's disks. It does not contact QEMU.
func (m *Machine) DiskWriteTracker(activityLogSocket, nbdSocket string) *DiskWriteTracker {
	return m.writeTrackerOn(lazyMonitor{m}, activityLogSocket, nbdSocket)
}

func (m *Machine) writeTrackerOn(monitor qmp.Executor, activityLogSocket, nbdSocket string) *DiskWriteTracker {
	t := &DiskWriteTracker{Monitor: monitor, ActivityLogSocket: activityLogSocket, NBDSocket: nbdSocket, Disks: m.PointInTimeViews()}
	for i := range t.Disks {
		t.Disks[i].Monitor = monitor
	}
	return t
}

// lazyMonitor looks up the machine's monitor on each call, because the monitor is nil until
// ReconnectToRunningQEMU; see NewMachine.
type lazyMonitor struct{ machine *Machine }

func (l lazyMonitor) Execute(ctx context.Context, command string, args, reply any) error {
	return l.machine.monitor.Execute(ctx, command, args, reply)
}
