package cli

import (
	"fmt"
	"text/tabwriter"

	"github.com/urfave/cli/v2"

	"vmctl/node/api"
)

func haWhatIfCommand() *cli.Command {
	return &cli.Command{
		Name: "what-if", Usage: "show what would happen to each guest if a node or the witness lost power", ArgsUsage: "NODE|witness",
		Action: func(c *cli.Context) error {
			args, err := exactArgs(c, "NODE")
			if err != nil {
				return err
			}
			all, err := api.WhatIf(c.Context, agentClient(c), args[0])
			if err != nil {
				return err
			}
			return printResult(c, all, func(w *tabwriter.Writer) {
				fmt.Fprintln(w, "GUEST\tOUTCOME\tREPORTED BY\tREASON")
				for _, o := range all {
					fmt.Fprintf(w, "%s\t%s\t%s\t%s\n", o.VM, o.Fate, o.Node, o.Reason)
				}
			})
		},
	}
}
