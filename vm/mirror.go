package vm

import (
	"context"

	"vmctl/vm/qmp"
)

// Mirror makes the machine's. Nothing is asked of QEMU yet.
func (m *Machine) Mirror(target, export string) *Mirror {
	mirror := &Mirror{Monitor: lateMonitor{m}, Target: target, Export: export, Numbers: m.Spec().diskNumbers()}
	for _, d := range m.Spec().Disks {
		mirror.Disks = append(mirror.Disks, d.Name)
	}
	return mirror
}

// Tracking returns the dirty bitmaps and the activity log filters of the machine's disks. Nothing
// is asked of QEMU yet.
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

// lateMonitor is the monitor that a machine found running will have; see Found.
type lateMonitor struct{ machine *Machine }

func (l lateMonitor) Execute(ctx context.Context, command string, args, reply any) error {
	return l.machine.monitor.Execute(ctx, command, args, reply)
}
