package cli

import (
	"fmt"
	"text/tabwriter"

	"github.com/urfave/cli/v2"

	"vmctl/node/api"
)

func snapshotCloneCommand() *cli.Command {
	return &cli.Command{
		Name: "clone", Usage: "create a new guest from a snapshot", ArgsUsage: "VM NAME NEWVM",
		Description: "The new guest gets copies of the disks and its own UUID and MAC addresses. It is created\n" +
			"stopped and boots when started, because resuming from the snapshot's memory would give it the\n" +
			"identity of the original guest.\n" +
			"\n" +
			"Example:\n   vmctl snapshot clone till before-upgrade till-test --start",
		Flags: []cli.Flag{
			&cli.BoolFlag{Name: "memory", Usage: "resume from the snapshot's memory, with the addresses that the original guest had", DisableDefaultText: true},
			&cli.BoolFlag{Name: "start", Usage: "start the new guest", DisableDefaultText: true},
			forceFlag("skip the failover capacity and free space checks"),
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
	printWarnings(c, work.Warnings...)
	return printResult(c, work, func(w *tabwriter.Writer) {
		fmt.Fprintf(w, "%s created from snapshot %s of %s\n", args[2], args[1], args[0])
	})
}
