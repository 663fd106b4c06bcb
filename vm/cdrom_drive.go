package vm

import (
	"context"
	"fmt"

	"vmctl/vm/qmp"
)

// cdromDeviceID returns the QEMU device ID of the i-th CD-ROM drive.
func cdromDeviceID(i int) string { return fmt.Sprintf("cd%d", i) }

// changeMedium inserts the image at path into the i-th drive of a running guest, or ejects the
// medium if path is empty. It overrides the guest's tray lock, because the user asked for the
// change.
func changeMedium(ctx context.Context, monitor qmp.Executor, i int, path string) error {
	command, args := "eject", map[string]any{"id": cdromDeviceID(i), "force": true}
	if path != "" {
		command, args["filename"], args["format"], args["read-only-mode"] = "blockdev-change-medium", path, "raw", "read-only"
	}
	if err := monitor.Execute(ctx, command, args, nil); err != nil {
		return fmt.Errorf("change the CD in drive %d: %w", i, err)
	}
	return nil
}
