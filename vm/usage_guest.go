package vm

import (
	"context"
	"fmt"
	"slices"
	"time"
)

// GuestUsage is the resource usage of a guest since it started on this host.
type Guest struct {
	Process
	Disks []UsageDisk
	Said  *UsageDisks // the sample that Disks comes from
	Cards []*Card     // from the guest's side; nil for a NIC without a tap
}

// ReadGuestUsage returns the guest's resource usage. nics holds the counters of all host
// interfaces. If cached is not nil and covers the guest's current disks, it is used instead of
// querying QEMU.
func UsageOf(ctx context.Context, m *Machine, cards map[string]Card, said *UsageDisks) (g Guest, err error) {
	if g.Process, err = (System{}).Process(m.Guard().PID()); err != nil {
		return g, err
	}
	spec := m.Spec()
	for i := range spec.NICs {
		var card *Card
		if counted, ok := cards[spec.TapName(i)]; ok {
			counted = counted.Turned()
			card = &counted
		}
		g.Cards = append(g.Cards, card)
	}
	var devices []string
	for i := range spec.Disks {
		devices = append(devices, fmt.Sprintf("vd%d", spec.DiskNumber(i)))
	}
	if said == nil || !slices.Equal(said.devices, devices) {
		said = &UsageDisks{Asked: time.Now(), devices: devices}
		if said.done, err = askDisks(ctx, m.Monitor(), devices); err != nil {
			return g, err
		}
	}
	g.Disks, g.Said = said.done, said
	return g, nil
}
