package qmp

import (
	"context"
	"fmt"
)

// Activity holds the signs of life that QEMU can observe without the guest's cooperation.
type Signs struct {
	// PortOpen means that a program in the guest has the virtio-serial port open.
	Port bool
	// DiskOps is the total number of the guest's reads, writes, flushes and discards.
	Disks uint64
}

// QueryActivity returns a guest's activity. port is the ID of the chardev behind the virtio-serial
// port to check.
func Look(ctx context.Context, c Executor, port string) (s Signs, err error) {
	var ports []struct {
		Label string `json:"label"`
		Open  bool   `json:"frontend-open"`
	}
	if err := c.Execute(ctx, "query-chardev", nil, &ports); err != nil {
		return s, fmt.Errorf("look for signs of life: %w", err)
	}
	for _, p := range ports {
		s.Port = s.Port || p.Label == port && p.Open
	}
	var disks []struct {
		Stats struct {
			Reads    uint64 `json:"rd_operations"`
			Writes   uint64 `json:"wr_operations"`
			Flushes  uint64 `json:"flush_operations"`
			Discards uint64 `json:"unmap_operations"`
		} `json:"stats"`
	}
	if err := c.Execute(ctx, "query-blockstats", nil, &disks); err != nil {
		return s, fmt.Errorf("look for signs of life: %w", err)
	}
	for _, d := range disks {
		s.Disks += d.Stats.Reads + d.Stats.Writes + d.Stats.Flushes + d.Stats.Discards
	}
	return s, nil
}
