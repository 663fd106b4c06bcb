package balance

import (
	"fmt"
	"maps"
	"slices"
	"text/tabwriter"

	"github.com/urfave/cli/v2"

	"vmctl/node/api"
	"vmctl/node/cli/talk"
	"vmctl/vm/text"
)

// Command is `vmctl balance`.
func Command() *cli.Command {
	command := talk.Group("balance", "say which guest should move because of load; spread a service over guests", serviceCommand())
	command.Flags = []cli.Flag{&cli.StringFlag{Name: "auto", Usage: "have such moves made by themselves: `on` or off", DefaultText: "unchanged"}}
	command.Action = advise
	command.Before = func(c *cli.Context) error {
		if c.IsSet("auto") && c.NArg() > 0 {
			return talk.Wrong(c, "--auto is about moves of guests: give nothing behind on or off")
		}
		return nil
	}
	return command
}

func advise(c *cli.Context) error {
	if c.NArg() > 0 {
		return talk.Unknown(c)
	}
	var auto *bool
	if c.IsSet("auto") {
		on, err := text.Switch(c.String("auto"))
		if auto = &on; err != nil {
			return talk.Wrong(c, "--auto %s: use on or off", c.String("auto"))
		}
	}
	b, err := api.Loads{Client: talk.Client(c)}.Balance(c.Context, auto)
	if err != nil {
		return err
	}
	return talk.Show(c, b, func(w *tabwriter.Writer) {
		if b.VM == "" {
			fmt.Fprintf(w, "Nothing to move: %s.\n", b.Reason)
		} else {
			fmt.Fprintf(w, "Move %s to %s: %s.\n`vmctl migrate %[1]s` does it, and copies about %[4]s.\n", b.VM, b.To, b.Reason, talk.Bytes(b.Bytes))
		}
		change := func(before, after float64) string {
			return fmt.Sprintf("%.0f %%", 100*before) + talk.YesNo(b.VM == "", "", fmt.Sprintf(" -> %.0f %%", 100*after))
		}
		for i, h := range b.Hosts {
			if i == 0 {
				fmt.Fprintf(w, "\nHOST\tCPU, %s\tMEMORY\tIF THE OTHER FAILS\n", talk.Since(b.Seconds))
			}
			fmt.Fprintf(w, "%s\t%s\t%s\tneeds %s of %s: %s\n", h.Name, change(h.CPU, h.CPUAfter), change(h.Memory, h.MemoryAfter),
				talk.Bytes(h.NeededBytes), talk.Bytes(h.MemoryBytes), talk.YesNo(h.Fits, "fits", "DOES NOT FIT"))
		}
		fmt.Fprintln(w)
		for _, name := range slices.Sorted(maps.Keys(b.Stay)) {
			fmt.Fprintf(w, "%s stays: %s.\n", name, b.Stay[name])
		}
		fmt.Fprintf(w, "Automatic moves are %s.\n", talk.YesNo(b.Auto, "on", "off"))
	})
}
