package vm

import (
	"context"
	"fmt"
	"slices"
	"time"
)

// GuestUsage is the resource usage of a guest since it started on this host.
type GuestUsage struct {
	ProcessUsage
	Disks      []DiskStats
	DiskSample *DiskStatsSample // the sample that Disks comes from
	NICs       []*NICStats      // from the guest's side; nil for a NIC without a tap
}

// ReadGuestUsage returns the guest's resource usage. hostNICs holds the counters of all host
// interfaces. If cached is not nil and covers the guest's current disks, it is used instead of
// querying QEMU.
func ReadGuestUsage(ctx context.Context, m *Machine, nics map[string]NICStats, cached *DiskStatsSample) (g GuestUsage, err error) {
	if g.ProcessUsage, err = (SystemStats{}).Process(m.Guard().PID()); err != nil {
		return g, err
	}
	spec := m.Spec()
	for i := range spec.NICs {
		var nic *NICStats
		if stats, ok := nics[spec.TapName(i)]; ok {
			stats = stats.Reversed()
			nic = &stats
		}
		g.NICs = append(g.NICs, nic)
	}
	var devices []string
	for i := range spec.Disks {
		devices = append(devices, fmt.Sprintf("vd%d", spec.DiskNumber(i)))
	}
	if cached == nil || !slices.Equal(cached.devices, devices) {
		cached = &DiskStatsSample{QueriedAt: time.Now(), devices: devices}
		if cached.stats, err = queryDiskStats(ctx, m.Monitor(), devices); err != nil {
			return g, err
		}
	}
	g.Disks, g.DiskSample = cached.stats, cached
	return g, nil
}
