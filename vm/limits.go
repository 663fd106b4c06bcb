package vm

import (
	"context"
	"fmt"

	"vmctl/vm/qmp"
	"vmctl/vm/specs"
)

// throttleDisks applies the I/O limits to the given QEMU devices, as one throttle group.
func throttleDisks(ctx context.Context, monitor qmp.Executor, l specs.Limits, devices []string) error {
	for _, id := range devices {
		if err := monitor.Execute(ctx, "block_set_io_throttle", ioThrottleArguments(l, id), nil); err != nil {
			return fmt.Errorf("throttle its disks: %w", err)
		}
	}
	return nil
}

// ioThrottleArguments returns the block_set_io_throttle arguments for one device.
func ioThrottleArguments(l specs.Limits, device string) map[string]any {
	args := map[string]any{"id": device, "bps": 0, "bps_rd": int64(l.IORead), "bps_wr": int64(l.IOWrite), "iops": 0, "iops_rd": 0, "iops_wr": 0}
	if l.IORead+l.IOWrite != 0 {
		args["group"] = "disks"
	}
	return args
}
