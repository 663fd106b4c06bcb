package vm

import (
	"context"
	"fmt"

	"vmctl/vm/qmp"
)

// Device is QEMU's name for a drive.
func Device(i int) string { return fmt.Sprintf("cd%d", i) }

// Load has a drive of a running guest hold the CD at path, or none if that is empty. The
// guest's lock on the tray does not count: its user has spoken.
func Load(ctx context.Context, monitor qmp.Executor, i int, path string) error {
	command, args := "eject", map[string]any{"id": Device(i), "force": true}
	if path != "" {
		command, args["filename"], args["format"], args["read-only-mode"] = "blockdev-change-medium", path, "raw", "read-only"
	}
	if err := monitor.Execute(ctx, command, args, nil); err != nil {
		return fmt.Errorf("change the CD in drive %d: %w", i, err)
	}
	return nil
}
