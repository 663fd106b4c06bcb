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
		Name: "create", Usage: "keep a guest as it is now", ArgsUsage: "VM [NAME]",
		Description: "A running guest is kept with its memory: it goes on exactly there when it is restored. It stands still for\n" +
			"some milliseconds. Without NAME the snapshot is named after the time.\n\n" +
			"Examples:\n   vmctl snapshot create till\n   vmctl snapshot create till before-upgrade --description 'Debian 12' --expire 30d",
		Flags: []cli.Flag{
			&cli.BoolFlag{Name: "no-memory", Usage: "keep the disks only: the guest boots when it is restored", DisableDefaultText: true},
			&cli.BoolFlag{Name: "quiesce", Usage: "have qemu-guest-agent in the guest freeze its file systems for the moment", DisableDefaultText: true},
			&cli.StringFlag{Name: "description", Usage: "a `TEXT` for people"},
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
	printSnapshotWarnings(c, work)
	s := *work.Result
	return printResult(c, s, func(w *tabwriter.Writer) {
		fmt.Fprintf(w, "snapshot %s of %s: %s, %s, of which %s are new\n", s.Name, s.VM, snapshotContentsText(s), formatBytes(s.Bytes), formatBytes(s.StoredBytes))
		if s.PauseMS > 0 {
			fmt.Fprintf(w, "the guest stood still for %.0f ms\n", s.PauseMS)
		}
	})
}
