package cli

import (
	"fmt"
	"strings"
	"text/tabwriter"
	"time"

	"github.com/urfave/cli/v2"

	"vmctl/node/api"
)

// snapshotCommand returns the `vmctl snapshot` command group.
func SnapshotsCommand() *cli.Command {
	return Group("snapshot", "keep a guest as it is, and go back to it",
		snapshotCreateCommand(), snapshotListCommand(), snapshotShowCommand(), snapshotRestoreCommand(),
		snapshotCloneCommand(), snapshotRemoveCommand(), snapshotVerifyCommand())
}

// snapshotProgress returns a callback that shows the progress of a snapshot operation on a
// terminal, and a function that clears the progress line.
func Working(c *cli.Context) (each func(api.SnapshotWork) error, done func()) {
	live := IsTerminal(c.App.ErrWriter) && !AsJSON(c)
	line := func(text string) {
		if live {
			fmt.Fprintf(c.App.ErrWriter, "\r%-78s\r", text)
		}
	}
	return func(w api.SnapshotWork) error { line(SnapshotsText(w)); return nil }, func() { line("") }
}

// snapshotProgressText formats the phase and progress of a snapshot operation.
func SnapshotsText(w api.SnapshotWork) string {
	text := fmt.Sprintf("%s: %s", w.VM, w.Phase)
	if w.TotalBytes > 0 {
		text += fmt.Sprintf(" %.0f %%, %s of %s", 100*w.Progress, Bytes(w.DoneBytes), Bytes(w.TotalBytes))
	}
	return text
}

// printSnapshotWarnings prints the warnings that the agent returned for an operation.
func SnapshotsWarn(c *cli.Context, w api.SnapshotWork) {
	for _, text := range w.Warnings {
		fmt.Fprintln(Harmless(c.App.ErrWriter), "vmctl: warning: "+text)
	}
}

// snapshotContentsText lists what a snapshot contains, such as "disks, memory".
func Content(s api.Snapshot) string {
	words := []string{"disks"}
	if s.Memory {
		words = append(words, "memory")
	}
	if s.Quiesced {
		words = append(words, "quiesced")
	}
	return strings.Join(words, ", ")
}

func expiryText(s api.Snapshot) string {
	if s.Expires == nil {
		return "-"
	}
	return s.Expires.Local().Format(time.DateTime)
}

func snapshotLine(w *tabwriter.Writer, name string, s api.Snapshot) {
	fmt.Fprintf(w, "%s\t%s\t%s\t%s\t%s\t%s\t%s\t%s\n", name, s.Time.Local().Format(time.DateTime), Content(s), Bytes(s.Bytes), Bytes(s.StoredBytes), strings.Join(s.Nodes, ", "), expiryText(s), Cell(s.Description))
}
