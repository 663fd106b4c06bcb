package host

import (
	"context"
	"fmt"
	"os/exec"
	"slices"
	"strings"
)

// snapshotDrivers are the block drivers that expose a point-in-time view of a disk while the guest
// keeps writing.
var snapshotDrivers = []string{"copy-before-write", "snapshot-access"}

// MissingSnapshotBlockDrivers returns the block drivers that snapshots of running guests need and
// that the QEMU at program lacks. RHEL's QEMU has a driver whitelist that omits them.
func MissingSnapshotBlockDrivers(ctx context.Context, program string) ([]string, error) {
	ctx, cancel := context.WithTimeout(ctx, qemuProbeTimeout)
	defer cancel()
	out, err := exec.CommandContext(ctx, program, "-drive", "format=help").Output()
	if err != nil {
		return nil, fmt.Errorf("ask QEMU for its block drivers (%s -drive format=help): %w", program, err)
	}
	supported := strings.Fields(string(out))
	return slices.DeleteFunc(slices.Clone(snapshotDrivers), func(name string) bool { return slices.Contains(supported, name) }), nil
}
