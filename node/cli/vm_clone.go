package cli

import (
	"fmt"
	"text/tabwriter"

	"github.com/urfave/cli/v2"

	"vmctl/node/api"
)

func vmCloneCommand() *cli.Command {
	return &cli.Command{
		Name: "clone", Usage: "copy a guest or template to a new guest with its own identity", ArgsUsage: "VM NEW",
		Description: "The original may be running. The clone gets full copies of the disks, its own UUID and MAC\n" +
			"addresses, and no host devices. cloud-init gives it its host name, machine ID, SSH host keys\n" +
			"and address; without --ip it uses DHCP.\n\n" +
			"Example:\n   vmctl vm clone till-template till3 --ip 192.168.1.53/24 --start",
		Flags: []cli.Flag{
			&cli.StringSliceFlag{Name: "ip", Usage: "IP `ADDRESS` of the first NIC, such as 10.0.0.5/24, or dhcp; repeat for further NICs"},
			&cli.StringFlag{Name: "gateway", Usage: "default gateway `ADDRESS`", DefaultText: "that of the original"},
			&cli.StringSliceFlag{Name: "dns", Usage: "DNS server `ADDRESS`; can be repeated", DefaultText: "those of the original"},
			&cli.BoolFlag{Name: "start", Usage: "start the clone", DisableDefaultText: true},
			forceFlag("skip the failover capacity, free space and address checks"),
		},
		Action: func(c *cli.Context) error {
			args, err := exactArgs(c, "VM", "NEW")
			if err != nil {
				return err
			}
			options := api.CloneOptions{Name: args[1], IP: c.StringSlice("ip"), Gateway: c.String("gateway"), DNS: c.StringSlice("dns"), Start: c.Bool("start"), Force: c.Bool("force")}
			onProgress, done := snapshotProgress(c)
			work, err := agentClient(c).CloneVM(c.Context, args[0], options, onProgress)
			if done(); err != nil {
				return err
			}
			printWarnings(c, work.Warnings...)
			v, err := agentClient(c).VM(c.Context, args[1])
			if v.Warnings = work.Warnings; err != nil {
				return err
			}
			return printResult(c, v, func(w *tabwriter.Writer) { fmt.Fprintf(w, "%s cloned from %s, %s\n", v.Name, args[0], v.State) })
		},
	}
}
