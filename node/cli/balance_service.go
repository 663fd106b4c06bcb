package cli

import (
	"cmp"
	"fmt"
	"strings"
	"text/tabwriter"

	"github.com/urfave/cli/v2"

	"vmctl/node/api"
)

func serviceCommand() *cli.Command {
	return commandGroup("service", "spread the connections to one address over several guests",
		&cli.Command{
			Name: "set", Usage: "add a service, or replace it", ArgsUsage: "NAME ADDRESS/LENGTH", Action: setService,
			Description: "Example:\n   vmctl balance service set shop 192.168.1.80/24 --bridge br0 --port 80 --to 192.168.1.81 --to 192.168.1.82",
			Flags: []cli.Flag{
				&cli.StringFlag{Name: "bridge", Usage: "`BRIDGE` of both hosts that the address is on"},
				&cli.IntSliceFlag{Name: "port", Usage: "TCP `PORT`; can be repeated"},
				&cli.StringSliceFlag{Name: "to", Usage: "`ADDRESS` of an instance; can be repeated"},
				&cli.StringFlag{Name: "gateway", Usage: "`ADDRESS` of the router, for clients of other networks"},
				&cli.StringFlag{Name: "check", Usage: "ask the first port for this `PATH` by HTTP", DefaultText: "only connect"},
			},
		},
		&cli.Command{Name: "ls", Usage: "list services", Action: listServices},
		&cli.Command{Name: "rm", Usage: "remove a service", ArgsUsage: "NAME", Action: removeService},
	)
}

func setService(c *cli.Context) error {
	args, err := exactArgs(c, "NAME", "ADDRESS/LENGTH")
	if err != nil {
		return err
	}
	s, err := api.Loads{Client: agentClient(c)}.SetService(c.Context, api.Service{
		Name: args[0], Address: args[1], Bridge: c.String("bridge"), Ports: c.IntSlice("port"), To: c.StringSlice("to"), Gateway: c.String("gateway"), Check: c.String("check"),
	})
	if err != nil {
		return err
	}
	return printResult(c, s, func(w *tabwriter.Writer) {
		fmt.Fprintf(w, "%s is set; in a few seconds `vmctl balance service ls` says how it is\n", s.Name)
	})
}

func listServices(c *cli.Context) error {
	if _, err := exactArgs(c); err != nil {
		return err
	}
	all, err := api.Loads{Client: agentClient(c)}.Services(c.Context)
	if err != nil {
		return err
	}
	return printResult(c, all, func(w *tabwriter.Writer) {
		fmt.Fprintln(w, "NAME\tADDRESS\tNODE\tHEALTHY\tPROBLEM")
		for _, s := range all {
			fmt.Fprintf(w, "%s\t%s\t%s\t%s\t%s\n", s.Name, s.Address, cmp.Or(s.Node, "-"), cmp.Or(strings.Join(s.Healthy, " "), "-"), cmp.Or(s.Problem, "-"))
		}
	})
}

func removeService(c *cli.Context) error {
	args, err := exactArgs(c, "NAME")
	if err == nil {
		err = api.Loads{Client: agentClient(c)}.RemoveService(c.Context, args[0])
	}
	if err != nil {
		return err
	}
	return printResult(c, struct{}{}, func(w *tabwriter.Writer) { fmt.Fprintln(w, args[0], "removed") })
}
