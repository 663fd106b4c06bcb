package cli

import (
	"fmt"
	"maps"
	"slices"
	"text/tabwriter"

	"github.com/urfave/cli/v2"

	"vmctl/node/api"
	"vmctl/vm/parse"
)

func balanceCommand() *cli.Command {
	command := commandGroup("balance", "suggest migrations that even out host load; load-balance services across guests", serviceCommand())
	command.Flags = []cli.Flag{&cli.StringFlag{Name: "auto", Usage: "run the suggested migrations automatically: `on` or off", DefaultText: "unchanged"}}
	command.Action = balanceAdvise
	command.Before = func(c *cli.Context) error {
		if c.IsSet("auto") && c.NArg() > 0 {
			return usageErrorf(c, "--auto controls guest migrations and takes no subcommand or argument after on or off")
		}
		return nil
	}
	return command
}

func balanceAdvise(c *cli.Context) error {
	if c.NArg() > 0 {
		return unknownCommand(c)
	}
	var auto *bool
	if c.IsSet("auto") {
		on, err := parse.Bool(c.String("auto"))
		if auto = &on; err != nil {
			return usageErrorf(c, "--auto %s: use on or off", c.String("auto"))
		}
	}
	b, err := api.LoadClient{Client: agentClient(c)}.Balance(c.Context, auto)
	if err != nil {
		return err
	}
	return printResult(c, b, func(w *tabwriter.Writer) {
		if b.VM == "" {
			fmt.Fprintf(w, "Nothing to move: %s.\n", b.Reason)
		} else {
			fmt.Fprintf(w, "Move %s to %s: %s.\n`vmctl migrate %[1]s` does this and copies about %[4]s.\n", b.VM, b.To, b.Reason, formatBytes(b.Bytes))
		}
		change := func(before, after float64) string {
			return fmt.Sprintf("%.0f %%", 100*before) + ifElse(b.VM == "", "", fmt.Sprintf(" -> %.0f %%", 100*after))
		}
		for i, h := range b.Hosts {
			if i == 0 {
				fmt.Fprintf(w, "\nHOST\tCPU, %s\tMEMORY\tIF THE OTHER FAILS\n", formatSeconds(b.Seconds))
			}
			fmt.Fprintf(w, "%s\t%s\t%s\tneeds %s of %s: %s\n", h.Name, change(h.CPU, h.CPUAfter), change(h.Memory, h.MemoryAfter),
				formatBytes(h.NeededBytes), formatBytes(h.MemoryBytes), ifElse(h.Fits, "fits", "DOES NOT FIT"))
		}
		fmt.Fprintln(w)
		for _, name := range slices.Sorted(maps.Keys(b.Stay)) {
			fmt.Fprintf(w, "%s stays: %s.\n", name, b.Stay[name])
		}
		fmt.Fprintf(w, "Automatic migrations are %s.\n", ifElse(b.Auto, "on", "off"))
	})
}
