package vm

import (
	"context"

	"vmctl/vm/qmp"
)

// DiskMirror returns a DiskMirror for the machine's disks. It does not contact QEMU.
func (m *Machine) Mirror(target, export string) *Mirror {
	mirror := &Mirror{Monitor: lateMonitor{m}, Target: target, Export: export, Numbers: m.Spec().diskNumbers()}
	for _, d := range m.Spec().Disks {
		mirror.Disks = append(mirror.Disks, d.Name)
	}
	return mirror
}

// WriteTracker returns a WriteTracker for the machine's disks. It does not contact QEMU.
func (m *Machine) Tracking(intent, export string) *Tracking {
	return m.tracking(lateMonitor{m}, intent, export)
}

func (m *Machine) tracking(monitor qmp.Executor, intent, export string) *Tracking {
	t := &Tracking{Monitor: monitor, Intent: intent, Export: export, Disks: m.Views()}
	for i := range t.Disks {
		t.Disks[i].Monitor = monitor
	}
	return t
}

// lazyMonitor looks up the machine's monitor on each call, because the monitor is nil until Adopt;
// see NewMachine.
type lateMonitor struct{ machine *Machine }

func (l lateMonitor) Execute(ctx context.Context, command string, args, reply any) error {
	return l.machine.monitor.Execute(ctx, command, args, reply)
}
