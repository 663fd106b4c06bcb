package cli

import (
	"fmt"
	"text/tabwriter"

	"github.com/urfave/cli/v2"

	"vmctl/node/api"
)

func vmRegisterCommand() *cli.Command {
	return &cli.Command{
		Name: "register", Usage: "list or take back guests whose files are on this node, but which it does not know", ArgsUsage: "[NAME]",
		Description: `Without NAME this lists them. A node does not know a guest if its database was lost, if a backup of its files was
restored, or if somebody has copied them here. NAME is the name or the UUID of a guest. The guest is stopped then.

vmctl asks the other node first, for a guest must not run twice. If the other node cannot be asked, you must make sure
that no other host runs the guest, and say so with --confirm-peer-off.

Examples:
   vmctl vm register
   vmctl vm register web`,
		Flags: []cli.Flag{
			&cli.StringFlag{Name: "name", Usage: "give the guest another `NAME`", DefaultText: "unchanged"},
			&cli.BoolFlag{Name: "confirm-peer-off", Usage: "confirm that no other host runs the guest or will run it", DisableDefaultText: true},
		},
		Action: vmRegister,
	}
}

func vmRegister(c *cli.Context) error {
	if c.NArg() == 0 {
		if c.IsSet("name") || c.IsSet("confirm-peer-off") {
			return usageErrorf(c, "NAME is missing")
		}
		return vmUnregistered(c)
	}
	args, err := exactArgs(c, "NAME")
	if err != nil {
		return err
	}
	v, err := agentClient(c).Register(c.Context, args[0], api.Registration{Name: c.String("name"), ConfirmPeerOff: c.Bool("confirm-peer-off")})
	if err != nil {
		return err
	}
	printVMWarnings(c, v)
	return printResult(c, v, func(w *tabwriter.Writer) { fmt.Fprintf(w, "%s registered, %s\n", v.Name, v.State) })
}

func vmUnregistered(c *cli.Context) error {
	list, err := agentClient(c).Unregistered(c.Context)
	if err != nil {
		return err
	}
	return printResult(c, list, func(w *tabwriter.Writer) {
		if len(list) == 0 {
			fmt.Fprintln(w, "this node knows all guests whose files it has")
			return
		}
		fmt.Fprintln(w, "NAME\tPATH\tCAN BE REGISTERED")
		for _, u := range list {
			fmt.Fprintf(w, "%s\t%s\t%s\n", ifElse(u.Name != "", u.Name, "-"), u.Path, ifElse(u.Problem == "", "yes", "no: "+u.Problem))
		}
	})
}
