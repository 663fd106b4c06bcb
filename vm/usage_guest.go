package vm

import (
	"context"
	"fmt"
	"slices"
	"time"
)

// Guest is what a running guest has taken since it was started on this host.
type Guest struct {
	Process
	Disks []UsageDisk
	Said  *UsageDisks // from which they are
	Cards []*Card     // as the guest sees them; nil: nobody counts, as on a user network
}

// UsageOf is what the guest has taken since it was started on this host. cards are all of the host. QEMU is not
// asked if said, which may be nil, is about the disks that the guest has.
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
