package vm

import (
	"context"
	"fmt"

	"vmctl/vm/parse"
	"vmctl/vm/qmp"
)

// Limits holds the resource limits of a guest. A zero field means no limit.
type Limits struct {
	CPU       float64    `yaml:"cpu,omitempty" json:"cpu,omitempty" msgpack:"cpu,omitempty"`                      // quota, in CPUs
	CPUWeight int        `yaml:"cpu_weight,omitempty" json:"cpu_weight,omitempty" msgpack:"cpu_weight,omitempty"` // the default is 100
	Memory    parse.Size `yaml:"memory,omitempty" json:"memory,omitempty" msgpack:"memory,omitempty"`             // includes QEMU's overhead and page cache
	// IORead and IOWrite are in bytes per second for all disks together. NetRate is in bytes per
	// second for each NIC and direction.
	IORead  parse.Size `yaml:"io_read,omitempty" json:"io_read,omitempty" msgpack:"io_read,omitempty"`
	IOWrite parse.Size `yaml:"io_write,omitempty" json:"io_write,omitempty" msgpack:"io_write,omitempty"`
	NetRate parse.Size `yaml:"net_rate,omitempty" json:"net_rate,omitempty" msgpack:"net_rate,omitempty"`
}

// IsZero reports whether no limit is set.
func (l Limits) IsZero() bool { return l == Limits{} }

// Check returns the problems with the limits, for a guest that needs minMemory. hasNonBridgeNIC is
// set if the guest has a NIC that is not on a bridge, and so cannot be rate-limited.
func (l Limits) Check(minMemory parse.Size, hasNonBridgeNIC bool) (problems []string) {
	add := func(wrong bool, format string, args ...any) {
		if wrong {
			problems = append(problems, "limits "+fmt.Sprintf(format, args...))
		}
	}
	add(l.CPU != 0 && !(l.CPU >= 0.1 && l.CPU <= 1024), "cpu %v: use 0.1 to 1024 CPUs, or 0 for no limit", l.CPU)
	add(l.CPUWeight < 0 || l.CPUWeight > 10000, "cpu_weight %d: use 1 to 10000; the default is 100", l.CPUWeight)
	add(l.Memory != 0 && l.Memory < minMemory, "memory %v: the guest and its QEMU need %dM, and would be killed with less", l.Memory, (minMemory+1<<20-1)>>20)
	for i, rate := range []parse.Size{l.IORead, l.IOWrite, l.NetRate} {
		add(rate != 0 && (rate < 64<<10 || rate > 16<<30), "%s %v: use 64K to 16G bytes a second, or 0 for no limit", []string{"io_read", "io_write", "net_rate"}[i], rate)
	}
	add(l.NetRate != 0 && hasNonBridgeNIC, "net_rate applies only to NICs on a bridge or a network")
	return problems
}

// ThrottleDisks applies the I/O limits to the given QEMU devices, as one throttle group.
func (l Limits) ThrottleDisks(ctx context.Context, monitor qmp.Executor, devices []string) error {
	for _, id := range devices {
		if err := monitor.Execute(ctx, "block_set_io_throttle", l.IOThrottleArguments(id), nil); err != nil {
			return fmt.Errorf("throttle its disks: %w", err)
		}
	}
	return nil
}

// IOThrottleArguments returns the block_set_io_throttle arguments for one device.
func (l Limits) IOThrottleArguments(device string) map[string]any {
	args := map[string]any{"id": device, "bps": 0, "bps_rd": int64(l.IORead), "bps_wr": int64(l.IOWrite), "iops": 0, "iops_rd": 0, "iops_wr": 0}
	if l.IORead+l.IOWrite != 0 {
		args["group"] = "disks"
	}
	return args
}
