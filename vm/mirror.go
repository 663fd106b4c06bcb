package vm

import (
	"context"

	"vmctl/vm/qmp"
)

// DiskMirror returns a DiskMirror for the machine's local disks. It does not contact QEMU.
func (m *Machine) DiskMirror(targetSocket, nbdSocket string) *DiskMirror {
	mirror := &DiskMirror{Monitor: lazyMonitor{m}, TargetSocket: targetSocket, NBDSocket: nbdSocket}
	for _, d := range m.localDevices() {
		mirror.Disks, mirror.DiskSlotNumbers = append(mirror.Disks, d.Name), append(mirror.DiskSlotNumbers, d.SlotNumber)
		if d.Preallocated {
			mirror.Preallocated = append(mirror.Preallocated, d.Name)
		}
	}
	return mirror
}

// DiskWriteTracker returns a DiskWriteTracker for the machine's local disks. It does not contact QEMU.
func (m *Machine) DiskWriteTracker(activityLogSocket, nbdSocket string) *DiskWriteTracker {
	return m.writeTrackerOn(lazyMonitor{m}, activityLogSocket, nbdSocket)
}

func (m *Machine) writeTrackerOn(monitor qmp.Executor, activityLogSocket, nbdSocket string) *DiskWriteTracker {
	t := &DiskWriteTracker{Monitor: monitor, ActivityLogSocket: activityLogSocket, NBDSocket: nbdSocket, Disks: m.localDevices()}
	for i := range t.Disks {
		t.Disks[i].Monitor = monitor
	}
	return t
}

func (m *Machine) localDevices() (devices []BlockDevice) {
	for i, d := range m.Spec().Disks {
		if !d.IsShared() {
			devices = append(devices, m.blockDevice(i))
		}
	}
	return devices
}

// lazyMonitor looks up the machine's monitor on each call, because the monitor is nil until
// ReconnectToRunningQEMU; see NewMachine.
type lazyMonitor struct{ machine *Machine }

func (l lazyMonitor) Execute(ctx context.Context, command string, args, reply any) error {
	return l.machine.monitor.Execute(ctx, command, args, reply)
}
