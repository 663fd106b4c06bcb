package usage

import (
	"context"
	"fmt"

	"vmctl/vm"
)

// Of is what the guest has taken since it was started on this host. cards are all of the host.
func Of(ctx context.Context, m *vm.Machine, cards map[string]Card) (Guest, error) {
	spec := m.Spec()
	var taps, disks []string
	for i := range spec.NICs {
		taps = append(taps, spec.TapName(i))
	}
	for i := range spec.Disks {
		disks = append(disks, fmt.Sprintf("vd%d", spec.DiskNumber(i)))
	}
	return System{}.Guest(ctx, m.Monitor(), m.Guard().PID(), cards, taps, disks)
}
