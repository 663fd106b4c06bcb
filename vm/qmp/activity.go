package qmp

import (
	"context"
	"fmt"
)

// GuestLivenessSignals holds the signs of life that QEMU can observe without the guest's cooperation.
type GuestLivenessSignals struct {
	// SerialPortOpen means that a program in the guest has the virtio-serial port open.
	SerialPortOpen bool
	// DiskOps is the total number of the guest's reads, writes, flushes and discards.
	DiskOps uint64
}

// QueryGuestLivenessSignals returns a guest's activity. portChardev is the ID of the chardev behind
// the virtio-serial port to check.
func QueryGuestLivenessSignals(ctx context.Context, c Executor, portChardev string) (activity GuestLivenessSignals, err error) {
	var ports []struct {
		Label string `json:"label"`
		Open  bool   `json:"frontend-open"`
	}
	if err := c.Execute(ctx, "query-chardev", nil, &ports); err != nil {
		return activity, fmt.Errorf("query guest activity: %w", err)
	}
	for _, p := range ports {
		activity.SerialPortOpen = activity.SerialPortOpen || p.Label == portChardev && p.Open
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
		return activity, fmt.Errorf("query guest activity: %w", err)
	}
	for _, d := range disks {
		activity.DiskOps += d.Stats.Reads + d.Stats.Writes + d.Stats.Flushes + d.Stats.Discards
	}
	return activity, nil
}
