package cli

import (
	"fmt"
	"maps"
	"slices"
	"text/tabwriter"

	"github.com/urfave/cli/v2"

	"vmctl/node/api"
)

func snapshotVerifyCommand() *cli.Command {
	return &cli.Command{
		Name: "verify", Usage: "read all data of a snapshot and verify its integrity", ArgsUsage: "VM [NAME]",
		Description: "Without NAME, all snapshots of the guest are verified. The exit code is 1 if any is damaged.",
		Action:      snapshotVerify,
	}
}

func snapshotVerify(c *cli.Context) error {
	names := []string{"VM", "NAME"}
	if c.Args().Len() == 1 {
		names = names[:1]
	}
	args, err := exactArgs(c, names...)
	if err != nil {
		return err
	}
	onProgress, done := snapshotProgress(c)
	work, err := agentClient(c).VerifySnapshots(c.Context, args[0], append(args, "")[1], onProgress)
	done()
	if err != nil {
		return err
	}
	printWarnings(c, work.Warnings...)
	err = printResult(c, work, func(w *tabwriter.Writer) {
		for _, name := range work.Checked {
			if work.Damaged[name] == "" {
				fmt.Fprintf(w, "%s: intact\n", name)
			}
		}
	})
	if damaged := slices.Sorted(maps.Keys(work.Damaged)); err == nil && len(damaged) > 0 {
		return api.Errorf(api.Failed, "snapshot %s of %s is damaged: %s", damaged[0], work.VM, work.Damaged[damaged[0]]).
			WithHint("%s cannot be fully restored. Check the disk that holds the agent's state directory.", pluralize(len(damaged), "snapshot"))
	}
	return err
}
