package cli

import (
	"fmt"
	"text/tabwriter"

	"github.com/urfave/cli/v2"

	"vmctl/node/api"
)

func haWhatIfCommand() *cli.Command {
	return &cli.Command{
		Name: "what-if", Usage: "show what would happen to each guest if a node, a part of it or the witness failed", ArgsUsage: "NODE|witness",
		Flags: []cli.Flag{&cli.StringFlag{Name: "failure", Value: api.FailurePower, Usage: "the `PART` that the node loses: power, uplink, disk, or link (the path that replication uses)"}},
		Action: func(c *cli.Context) error {
			args, err := exactArgs(c, "NODE")
			if err != nil {
				return err
			}
			var all []api.FailoverPrediction
			if failure := c.String("failure"); failure == api.FailurePower {
				all, err = api.WhatIf(c.Context, agentClient(c), args[0])
			} else {
				all, err = api.WhatIfComponent(c.Context, agentClient(c), args[0], failure)
			}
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
