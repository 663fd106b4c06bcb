package cli

import (
	"fmt"
	"text/tabwriter"

	"github.com/urfave/cli/v2"

	"vmctl/node/api"
)

func snapshotCloneCommand() *cli.Command {
	return &cli.Command{
		Name: "clone", Usage: "make a new guest of a snapshot", ArgsUsage: "VM NAME NEWVM",
		Description: "The new guest has copies of the disks, and a UUID and MAC addresses of its own. It is stopped, and boots when it\n" +
			"is started: with the memory of the snapshot it would take itself for the old guest.\n\n" +
			"Example:\n   vmctl snapshot clone till before-upgrade till-test --start",
		Flags: []cli.Flag{
			&cli.BoolFlag{Name: "memory", Usage: "go on from the memory of the snapshot, with the addresses that the old guest had then", DisableDefaultText: true},
			&cli.BoolFlag{Name: "start", Usage: "start the new guest", DisableDefaultText: true},
			&cli.BoolFlag{Name: "force", Usage: "skip the checks of failover capacity and disk space", DisableDefaultText: true},
		},
		Action: snapshotClone,
	}
}

func snapshotClone(c *cli.Context) error {
	args, err := exactArgs(c, "VM", "NAME", "NEWVM")
	if err != nil {
		return err
	}
	onProgress, done := snapshotProgress(c)
	work, err := agentClient(c).CloneSnapshot(c.Context, args[0], args[1], api.CloneOptions{Name: args[2], Memory: c.Bool("memory"), Start: c.Bool("start"), Force: c.Bool("force")}, onProgress)
	done()
	if err != nil {
		return err
	}
	printSnapshotWarnings(c, work)
	return printResult(c, work, func(w *tabwriter.Writer) {
		fmt.Fprintf(w, "%s made of snapshot %s of %s\n", args[2], args[1], args[0])
	})
}
