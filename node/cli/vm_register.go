package cli

import (
	"fmt"
	"text/tabwriter"

	"github.com/urfave/cli/v2"

	"vmctl/node/api"
)

func vmRegisterCommand() *cli.Command {
	return &cli.Command{
		Name: "register", Usage: "list or register guests whose files are on this node but not in its database", ArgsUsage: "[NAME]",
		Description: `Without NAME, the command lists unregistered guests. They appear when the node's database is
lost, or when a guest's files are restored from a backup or copied here. NAME is a guest's name
or UUID. The guest is registered as stopped.

A guest must never run twice, so vmctl checks with the peer first. If the peer is unreachable,
make sure that no other host runs the guest, and confirm this with --confirm-peer-off.

Examples:
   vmctl vm register
   vmctl vm register web`,
		Flags: []cli.Flag{
			&cli.StringFlag{Name: "name", Usage: "register the guest under a different `NAME`", DefaultText: "unchanged"},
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
	v, err := agentClient(c).Register(c.Context, args[0], api.RegisterOptions{Name: c.String("name"), ConfirmPeerOff: c.Bool("confirm-peer-off")})
	if err != nil {
		return err
	}
	printWarnings(c, v.Warnings...)
	return printResult(c, v, func(w *tabwriter.Writer) { fmt.Fprintf(w, "%s registered, %s\n", v.Name, v.State) })
}

func vmUnregistered(c *cli.Context) error {
	list, err := agentClient(c).Unregistered(c.Context)
	if err != nil {
		return err
	}
	return printResult(c, list, func(w *tabwriter.Writer) {
		if len(list) == 0 {
			fmt.Fprintln(w, "there are no unregistered guests on this node")
			return
		}
		fmt.Fprintln(w, "NAME\tPATH\tCAN BE REGISTERED")
		for _, u := range list {
			fmt.Fprintf(w, "%s\t%s\t%s\n", ifElse(u.Name != "", u.Name, "-"), u.Path, ifElse(u.Problem == "", "yes", "no: "+u.Problem))
		}
	})
}
