package cli

import (
	"fmt"
	"text/tabwriter"

	"github.com/urfave/cli/v2"
)

func snapshotRemoveCommand() *cli.Command {
	return &cli.Command{
		Name: "rm", Usage: "remove a snapshot; other snapshots are not affected", ArgsUsage: "VM NAME",
		Action: func(c *cli.Context) error {
			args, err := exactArgs(c, "VM", "NAME")
			if err != nil {
				return err
			}
			if err := agentClient(c).RemoveSnapshot(c.Context, args[0], args[1]); err != nil {
				return err
			}
			return printResult(c, struct{}{}, func(w *tabwriter.Writer) { fmt.Fprintf(w, "snapshot %s of %s removed\n", args[1], args[0]) })
		},
	}
}
