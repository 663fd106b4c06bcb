package cli

import (
	"fmt"
	"text/tabwriter"

	"github.com/urfave/cli/v2"

	"vmctl/node/api"
)

func snapshotRestoreCommand() *cli.Command {
	return &cli.Command{
		Name: "restore", Usage: "have a guest go back to a snapshot", ArgsUsage: "VM NAME",
		Description: "The guest goes on where it was then, with the same memory, disks and hardware; from a snapshot without memory\n" +
			"it boots. The guest as it is now is kept as a snapshot first. Until everything is ready the guest runs on.\n\n" +
			"Examples:\n   vmctl snapshot restore till before-upgrade\n   vmctl snapshot restore till before-upgrade --discard-current",
		Flags: []cli.Flag{
			&cli.BoolFlag{Name: "discard-current", Usage: "do not keep the guest as it is now", DisableDefaultText: true},
			&cli.BoolFlag{Name: "no-memory", Usage: "boot the guest from the disks of the snapshot", DisableDefaultText: true},
			&cli.BoolFlag{Name: "force", Usage: "skip the check for free disk space", DisableDefaultText: true},
		},
		Action: snapshotRestore,
	}
}

func snapshotRestore(c *cli.Context) error {
	args, err := exactArgs(c, "VM", "NAME")
	if err != nil {
		return err
	}
	onProgress, done := snapshotProgress(c)
	options := api.RestoreOptions{DiscardCurrent: c.Bool("discard-current"), NoMemory: c.Bool("no-memory"), Force: c.Bool("force")}
	work, err := agentClient(c).RestoreSnapshot(c.Context, args[0], args[1], options, onProgress)
	done()
	if err != nil {
		return err
	}
	printSnapshotWarnings(c, work)
	return printResult(c, work, func(w *tabwriter.Writer) {
		how := "has the disks of"
		if work.Resumed {
			how = "goes on from"
		}
		fmt.Fprintf(w, "%s %s snapshot %s\n", work.VM, how, work.Snapshot)
		if work.Kept != "" {
			fmt.Fprintf(w, "as it was before, it is kept as snapshot %s\n", work.Kept)
		}
	})
}
