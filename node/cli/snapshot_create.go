package cli

import (
	"fmt"
	"text/tabwriter"

	"github.com/urfave/cli/v2"

	"vmctl/node/api"
	"vmctl/vm/parse"
)

func snapshotCreateCommand() *cli.Command {
	return &cli.Command{
		Name: "create", Usage: "take a snapshot of a guest", ArgsUsage: "VM [NAME]",
		Description: "The snapshot of a running guest includes its memory, so a restore resumes at exactly this point.\n" +
			"The guest is paused for a few milliseconds. NAME defaults to a timestamp.\n\n" +
			"Examples:\n   vmctl snapshot create till\n   vmctl snapshot create till before-upgrade --description 'Debian 12' --expire 30d",
		Flags: []cli.Flag{
			&cli.BoolFlag{Name: "no-memory", Usage: "save only the disks; the guest boots when it is restored", DisableDefaultText: true},
			&cli.BoolFlag{Name: "quiesce", Usage: "freeze the guest's file systems during the snapshot; needs qemu-guest-agent", DisableDefaultText: true},
			&cli.StringFlag{Name: "description", Usage: "describe the snapshot with `TEXT`"},
			&cli.StringFlag{Name: "expire", Usage: "remove the snapshot after this `TIME`, such as 12h or 30d; default: never"},
		},
		Action: snapshotCreate,
	}
}

func snapshotCreate(c *cli.Context) error {
	names := []string{"VM", "NAME"}
	if c.Args().Len() == 1 {
		names = names[:1]
	}
	args, err := exactArgs(c, names...)
	if err != nil {
		return err
	}
	options := api.SnapshotOptions{Description: c.String("description"), NoMemory: c.Bool("no-memory"), Quiesce: c.Bool("quiesce")}
	if len(args) == 2 {
		options.Name = args[1]
	}
	if c.IsSet("expire") {
		after, err := parse.Duration(c.String("expire"))
		if err != nil {
			return usageErrorf(c, "--expire: %v", err)
		}
		if after <= 0 {
			return usageErrorf(c, "--expire %s: use more than 0", c.String("expire"))
		}
		options.ExpiresSeconds = after.Seconds()
	}
	onProgress, done := snapshotProgress(c)
	work, err := agentClient(c).TakeSnapshot(c.Context, args[0], options, onProgress)
	done()
	if err != nil {
		return err
	}
	printWarnings(c, work.Warnings...)
	s := *work.Result
	return printResult(c, s, func(w *tabwriter.Writer) {
		fmt.Fprintf(w, "snapshot %s of %s: %s, %s, of which %s are new\n", s.Name, s.VM, snapshotContentsText(s), formatBytes(s.Bytes), formatBytes(s.StoredBytes))
		if s.PauseMS > 0 {
			fmt.Fprintf(w, "the guest was paused for %.0f ms\n", s.PauseMS)
		}
	})
}
