package cli

import (
	"fmt"
	"text/tabwriter"

	"github.com/urfave/cli/v2"

	"vmctl/node/api"
)

func snapshotRestoreCommand() *cli.Command {
	return &cli.Command{
		Name: "restore", Usage: "revert a guest to a snapshot", ArgsUsage: "VM NAME",
		Description: "The guest resumes where it was at the snapshot, with the same memory, disks and hardware. If\n" +
			"the snapshot has no memory, the guest boots.\n" +
			"\n" +
			"The current state is saved as a snapshot first. The guest keeps running until everything is\n" +
			"prepared for the restore.\n" +
			"\n" +
			"Examples:\n   vmctl snapshot restore till before-upgrade\n   vmctl snapshot restore till before-upgrade --discard-current",
		Flags: []cli.Flag{
			&cli.BoolFlag{Name: "discard-current", Usage: "do not save the guest's current state as a snapshot first", DisableDefaultText: true},
			&cli.BoolFlag{Name: "no-memory", Usage: "restore only the disks; the guest boots instead of resuming", DisableDefaultText: true},
			forceFlag("skip the check for free disk space"),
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
	printWarnings(c, work.Warnings...)
	return printResult(c, work, func(w *tabwriter.Writer) {
		how := "had its disks restored from"
		if work.Resumed {
			how = "resumed from"
		}
		fmt.Fprintf(w, "%s %s snapshot %s\n", work.VM, how, work.Snapshot)
		if work.Kept != "" {
			fmt.Fprintf(w, "the previous state is saved as snapshot %s\n", work.Kept)
		}
	})
}
