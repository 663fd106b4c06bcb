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
func ReadGuestUsage(ctx context.Context, m *Machine, hostNICs map[string]NICStats, cached *DiskStatsSample) (usage GuestUsage, err error) {
	if usage.ProcessUsage, err = (ProcFS{}).ProcessUsage(m.Guard().QEMUPID()); err != nil {
		return usage, err
	}
	spec := m.Spec()
	for i := range spec.NICs {
		var nic *NICStats
		if stats, ok := hostNICs[spec.TapName(i)]; ok {
			stats = stats.SwapDirections()
			nic = &stats
		}
		usage.NICs = append(usage.NICs, nic)
	}
	var devices []string
	for i := range spec.Disks {
		devices = append(devices, fmt.Sprintf("vd%d", spec.DiskSlotNumber(i)))
	}
	if cached == nil || !slices.Equal(cached.devices, devices) {
		cached = &DiskStatsSample{QueriedAt: time.Now(), devices: devices}
		if cached.stats, err = queryDiskStats(ctx, m.Monitor(), devices); err != nil {
			return usage, err
		}
	}
	usage.Disks, usage.DiskSample = cached.stats, cached
	return usage, nil
}
