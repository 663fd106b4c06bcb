package cli

import (
	"fmt"
	"text/tabwriter"

	"github.com/urfave/cli/v2"
)

func vmRenameCommand() *cli.Command {
	return &cli.Command{
		Name: "rename", Usage: "rename a guest, even while it runs", ArgsUsage: "OLD NEW",
		Description: "The guest keeps its UUID, protection, snapshots, backups and schedules. The --after and\n" +
			"--anti-affinity of other guests follow. cloud-init sets the new host name at the next boot.",
		Action: func(c *cli.Context) error {
			args, err := exactArgs(c, "OLD", "NEW")
			if err != nil {
				return err
			}
			v, err := agentClient(c).Rename(c.Context, args[0], args[1])
			if err != nil {
				return err
			}
			printWarnings(c, v.Warnings...)
			return printResult(c, v, func(w *tabwriter.Writer) { fmt.Fprintf(w, "%s renamed to %s\n", args[0], v.Name) })
		},
	}
}
