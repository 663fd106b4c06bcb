package disk

import (
	"context"
	"encoding/json"
	"fmt"
)

// MeasureCopyBytes estimates how many bytes a sparse copy of an image takes, including its backing
// files.
func (t QEMUImg) MeasureCopyBytes(ctx context.Context, path string, info Info) (int64, error) {
	// Measure a qcow2 copy, because for a raw copy qemu-img reports the full virtual size.
	output, _, err := t.run(ctx, "measure", "-U", "--output=json", "-f", info.Format, "-O", "qcow2", "file:"+path)
	if err != nil {
		return 0, fmt.Errorf("measure %s: %w", path, err)
	}
	var found struct {
		Required int64 `json:"required"`
	}
	if err := json.Unmarshal(output, &found); err != nil {
		return 0, fmt.Errorf("measure %s: unexpected output from qemu-img: %w", path, err)
	}
	if info.Format == "vhdx" { // qemu-img does not see VHDX holes, and VHDX is never compressed
		return min(found.Required, info.ActualSize), nil
	}
	return found.Required, nil
}
