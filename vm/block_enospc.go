package vm

import (
	"context"
	"fmt"

	"vmctl/vm/qmp"
)

// pausedByENOSPC reports whether the guest is paused because a disk ran out of space, with no other
// I/O error. QEMU counts an exceeded quota as "failed", so onlyLacksSpace says what its events showed.
func pausedByENOSPC(ctx context.Context, monitor qmp.Executor, onlyLacksSpace bool) (bool, error) {
	var guest struct {
		Status string `json:"status"`
	}
	if err := monitor.Execute(ctx, "query-status", nil, &guest); err != nil || guest.Status != "io-error" {
		return false, err
	}
	if onlyLacksSpace {
		return true, nil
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
