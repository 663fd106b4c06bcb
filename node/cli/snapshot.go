package cli

import (
	"fmt"
	"strings"
	"text/tabwriter"
	"time"

	"github.com/urfave/cli/v2"

	"vmctl/node/api"
)

func snapshotCommand() *cli.Command {
	return commandGroup("snapshot", "create, restore and manage snapshots of guests",
		snapshotCreateCommand(), snapshotListCommand(), snapshotShowCommand(), snapshotRestoreCommand(),
		snapshotCloneCommand(), snapshotRemoveCommand(), snapshotVerifyCommand())
}

// snapshotProgress returns a callback that shows the progress of a snapshot operation on a
// terminal, and a function that clears the progress line.
func snapshotProgress(c *cli.Context) (onProgress func(api.SnapshotProgress) error, done func()) {
	line := newProgressLine(c)
	return func(w api.SnapshotProgress) error { line.Set(snapshotProgressText(w)); return nil }, line.Clear
}

// snapshotProgressText formats the phase and progress of a snapshot operation.
func snapshotProgressText(w api.SnapshotProgress) string {
	text := fmt.Sprintf("%s: %s", w.VM, w.Phase)
	if w.TotalBytes > 0 {
		text += fmt.Sprintf(" %.0f %%, %s of %s", 100*w.Progress, formatBytes(w.DoneBytes), formatBytes(w.TotalBytes))
	}
	return text
}

// snapshotContentsText lists what a snapshot contains, such as "disks, memory".
func snapshotContentsText(s api.Snapshot) string {
	parts := []string{"disks"}
	if s.Memory {
		parts = append(parts, "memory")
	}
	if s.Quiesced {
		parts = append(parts, "quiesced")
	}
	return strings.Join(parts, ", ")
}

func expiryText(s api.Snapshot) string {
	if s.Expires == nil {
		return "-"
	}
	return s.Expires.Local().Format(time.DateTime)
}

func printSnapshotRow(w *tabwriter.Writer, name string, s api.Snapshot) {
	fmt.Fprintf(w, "%s\t%s\t%s\t%s\t%s\t%s\t%s\t%s\n", name, s.Time.Local().Format(time.DateTime), snapshotContentsText(s), formatBytes(s.Bytes), formatBytes(s.StoredBytes), strings.Join(s.Nodes, ", "), expiryText(s), tableCell(s.Description))
}
