package vm

import (
	"context"

	"vmctl/vm/blocks"
)

// Mirror makes the machine's. Nothing is asked of QEMU yet.
func (m *Machine) Mirror(target, export string) *blocks.Mirror {
	mirror := &blocks.Mirror{Monitor: lateMonitor{m}, Target: target, Export: export, Numbers: m.Spec().diskNumbers()}
	for _, d := range m.Spec().Disks {
		mirror.Disks = append(mirror.Disks, d.Name)
	}
	return mirror
}

// lateMonitor is the monitor that a machine found running will have; see Found.
type lateMonitor struct{ machine *Machine }

func (l lateMonitor) Execute(ctx context.Context, command string, args, reply any) error {
	return l.machine.monitor.Execute(ctx, command, args, reply)
}
