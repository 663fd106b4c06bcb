package cli

import (
	"cmp"
	"fmt"
	"strings"
	"text/tabwriter"

	"github.com/urfave/cli/v2"

	"vmctl/node/api"
	"vmctl/vm"
)

func vmNICCommand() *cli.Command {
	return commandGroup("nic", "add and remove NICs, even while the guest runs",
		deviceAddCommand("nic", "NIC", "bridge=br0,vlan=20"), deviceRemoveCommand("nic", "MAC|NUMBER", "NICs are numbered from 0, in the order of the spec."))
}

const hotplugResyncNote = "A protected guest's replica is out of sync for a moment after the change."

func deviceAddCommand(kind, argument, example string) *cli.Command {
	flags := []cli.Flag{forceFlag("skip the free space and MAC address checks")}
	if kind == "disk" {
		flags = append(flags, checksumFlag("a downloaded image"))
	}
	return &cli.Command{
		Name: "add", Usage: "add a " + ifElse(kind == "nic", "NIC", kind), ArgsUsage: "NAME " + argument,
		Description: fmt.Sprintf("%s takes the same options as 'vmctl vm create --%s'.\n"+
			"%s\n"+
			"\n"+
			"Example:\n"+
			"   vmctl vm %[2]s add web %[4]s", argument, kind, hotplugResyncNote, example),
		Flags: flags,
		Action: deviceAction(argument, func(c *cli.Context, agent api.DeviceClient, name, text string) (api.VM, error) {
			options, err := parseDeviceOptions(kind, text)
			if err != nil {
				return api.VM{}, err
			}
			if url, _ := options["image"].(string); kind == "disk" && isHTTPURL(url) {
				if options["image"], err = downloadImage(c, api.ImageOptions{URL: url, Checksum: c.String("checksum")}); err != nil {
					return api.VM{}, err
				}
			} else if c.IsSet("checksum") {
				return api.VM{}, usageErrorf(c, "--checksum applies only to an image that is downloaded, and there is none")
			}
			return agent.Add(c.Context, name, kind+"s", options)
		}),
	}
}

func deviceRemoveCommand(kind, argument, description string, flags ...cli.Flag) *cli.Command {
	return &cli.Command{
		Name: "rm", Usage: "remove the device from a guest", ArgsUsage: "NAME " + argument, Flags: flags,
		Description: description + "\nA running guest is asked to release the device, if it was added later or has removable=true.\n" + hotplugResyncNote,
		Action: deviceAction(argument, func(c *cli.Context, agent api.DeviceClient, name, device string) (api.VM, error) {
			return agent.Remove(c.Context, name, kind+"s", device, c.Bool("delete"))
		}),
	}
}

func deviceAction(argument string, do func(c *cli.Context, agent api.DeviceClient, name, what string) (api.VM, error)) cli.ActionFunc {
	return func(c *cli.Context) error {
		args, err := exactArgs(c, "NAME", argument)
		if err != nil {
			return err
		}
		agent := agentClient(c)
		defer agent.Close()
		agent.Force = c.Bool("force")
		v, err := do(c, api.DeviceClient{Client: agent}, args[0], args[1])
		if err != nil {
			return err
		}
		spec, err := decodeSpec(v)
		if err != nil {
			return err
		}
		var devices []string
		for _, d := range spec.Disks {
			devices = append(devices, "disk "+d.Name)
		}
		for _, n := range spec.NICs {
			devices = append(devices, "NIC "+n.MAC)
		}
		printWarnings(c, v.Warnings...)
		return printResult(c, v, func(w *tabwriter.Writer) {
			fmt.Fprintf(w, "%s has %s\n", v.Name, cmp.Or(strings.Join(devices, ", "), "no disks and no NICs"))
		})
	}
}

// limitFlags returns the flags for a guest's hotplug maximums and resource limits. A value of 0
// means no limit. change is set for `vm set`, where an omitted flag leaves its setting unchanged.
func limitFlags(change bool) []cli.Flag {
	none := ifElse(change, "unchanged", "none")
	return []cli.Flag{
		&cli.BoolFlag{Name: "hotplug", Usage: "allow disks and NICs to be added while the guest runs", DefaultText: ifElse(change, "unchanged", "true")},
		&cli.IntFlag{Name: "max-cpus", Usage: "allow --cpus to change while the guest runs, up to `NUMBER`", DefaultText: none},
		&cli.StringFlag{Name: "max-memory", Usage: "allow --memory to change while the guest runs, up to `SIZE`", DefaultText: none},
		&cli.Float64Flag{Name: "cpu-limit", Usage: "limit the guest to `NUMBER` host CPUs, such as 1.5; 0: no limit", DefaultText: none},
		&cli.IntFlag{Name: "cpu-weight", Usage: "relative CPU `SHARE` when the host is busy, 1 to 10000", DefaultText: ifElse(change, "unchanged", "100")},
		&cli.StringFlag{Name: "memory-max", Usage: "limit the guest's use of host memory, including QEMU and caches, to `SIZE`", DefaultText: none},
		&cli.StringFlag{Name: "io-read", Usage: "limit disk reads to `SIZE` per second", DefaultText: none},
		&cli.StringFlag{Name: "io-write", Usage: "limit disk writes to `SIZE` per second", DefaultText: none},
		&cli.StringFlag{Name: "net-rate", Usage: "limit each NIC to `SIZE` bytes per second in each direction", DefaultText: none},
	}
}

func addLimitFields(c *cli.Context, fields map[string]any) error {
	limits := map[string]any{}
	for _, flag := range limitFlags(false) {
		name := flag.Names()[0]
		if !c.IsSet(name) {
			continue
		}
		if size, ok := c.Value(name).(string); ok {
			if _, err := vm.ParseSize(size); err != nil {
				return usageErrorf(c, "--%s: %v", name, err)
			}
		}
		field := strings.NewReplacer("-limit", "", "-max", "", "-", "_").Replace(name)
		if name == "hotplug" || strings.HasPrefix(name, "max-") {
			fields[field] = c.Value(name)
		} else {
			limits[field], fields["limits"] = c.Value(name), limits
		}
	}
	return nil
}
