package vm

import (
	"context"
	"fmt"

	"vmctl/vm/qmp"
)

// Full says whether a guest stands still for want of room for its disks, and for that alone.
func Full(ctx context.Context, monitor qmp.Executor) (bool, error) {
	var guest struct {
		Status string `json:"status"`
	}
	if err := monitor.Execute(ctx, "query-status", nil, &guest); err != nil || guest.Status != "io-error" {
		return false, err
	}
	var disks []struct {
		Status string `json:"io-status"`
	}
	if err := monitor.Execute(ctx, "query-block", nil, &disks); err != nil {
		return false, fmt.Errorf("ask which disk failed: %w", err)
	}
	full := false
	for _, d := range disks {
		if d.Status == "failed" {
			return false, nil
		}
		full = full || d.Status == "nospace"
	}
	return full, nil
}
