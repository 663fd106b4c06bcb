package cli

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"text/tabwriter"

	"github.com/urfave/cli/v2"

	"vmctl/node/api"
	"vmctl/vm/hostdev"
	"vmctl/vm/specs"
)

func deviceCommand() *cli.Command {
	return commandGroup("device", "map names to the serial ports, USB devices and PCI cards of the hosts",
		&cli.Command{
			Name: "add", Usage: "map a name to a device on each host, or change a mapping", ArgsUsage: "NAME",
			Description: "A LOCATION is one of the following; 'vmctl device scan' lists them.\n\n" +
				"   serial:/dev/ttyS0      a serial port\n" +
				"   tcp:HOST:PORT          a serial server in raw TCP mode\n" +
				"   usb:VID:PID            a USB device; append ,serial=NUMBER or ,port=1-2 if two are alike\n" +
				"   pci:0000:01:00.0       a PCI function; without .0, all functions of the card\n\n" +
				"Serial and USB devices work with every protection level, PCI cards with none and restart.",
			Flags: []cli.Flag{
				&cli.StringSliceFlag{Name: "on", Usage: "where a node has the device, as `NODE=LOCATION`, or NODE=none; can be repeated"},
				forceFlag("accept a device that is not plugged in, or a node that does not answer"),
			},
			Action: deviceAdd,
		},
		&cli.Command{Name: "ls", Usage: "list the mappings, and whether their devices are plugged in", Action: deviceList},
		&cli.Command{Name: "scan", Usage: "list what is plugged into each host", Action: deviceScan},
		&cli.Command{Name: "rm", Usage: "remove a name that no guest uses", ArgsUsage: "NAME", Action: deviceRemove},
	)
}

func deviceAdd(c *cli.Context) error {
	args, err := exactArgs(c, "NAME")
	if err != nil {
		return err
	}
	options := api.HostDeviceOptions{Name: args[0], On: map[string]string{}, Force: c.Bool("force")}
	for _, text := range c.StringSlice("on") {
		node, location, _ := strings.Cut(text, "=")
		if _, repeated := options.On[node]; repeated || location == "" || strings.Contains(node, ":") {
			return usageErrorf(c, "--on %q: give NODE=LOCATION, once for each node", text)
		}
		options.On[node] = ifElse(location == "none", "", location)
	}
	if len(options.On) == 0 {
		return usageErrorf(c, "--on is missing")
	}
	device, err := agentClient(c).AddHostDevice(c.Context, options)
	if err != nil {
		return err
	}
	printWarnings(c, device.Warnings...)
	return printResult(c, device, func(w *tabwriter.Writer) {
		for _, m := range device.Mappings {
			fmt.Fprintf(w, "device %s is %s on %s\n", device.Name, m.Location, m.Node)
		}
	})
}

func deviceList(c *cli.Context) error {
	if _, err := exactArgs(c); err != nil {
		return err
	}
	devices, err := agentClient(c).HostDevices(c.Context)
	if err != nil {
		return err
	}
	return printResult(c, devices, func(w *tabwriter.Writer) {
		fmt.Fprintln(w, ifElse(len(devices) == 0, "no devices yet; see `vmctl device add --help`", "NAME\tGUEST\tNODE\tLOCATION\tSTATE"))
		for _, d := range devices {
			for _, m := range d.Mappings {
				state := ifElse(strings.HasPrefix(m.Location, "tcp:"), "not probed", "present")
				fmt.Fprintf(w, "%s\t%s\t%s\t%s\t%s\n", d.Name, cmp.Or(d.VM, "-"), m.Node, m.Location, ifElse(m.Problem == "", state, "UNAVAILABLE: "+m.Problem))
			}
		}
	})
}

func deviceScan(c *cli.Context) error {
	if _, err := exactArgs(c); err != nil {
		return err
	}
	scan, err := agentClient(c).ScanDevices(c.Context)
	if err != nil {
		return err
	}
	printWarnings(c, scan.Warnings...)
	return printResult(c, scan, func(w *tabwriter.Writer) {
		fmt.Fprintln(w, "NODE\tLOCATION\tNAME\tDESCRIPTION\tUSABLE")
		for _, d := range scan.Devices {
			usable := ifElse(d.Problem == "", "yes", "no: "+d.Problem)
			fmt.Fprintf(w, "%s\t%s\t%s\t%s\t%s\n", d.Node, d.Location, cmp.Or(d.Device, "-"), shortCell(d.Description), usable)
		}
	})
}

func deviceRemove(c *cli.Context) error {
	args, err := exactArgs(c, "NAME")
	if err == nil {
		err = agentClient(c).RemoveHostDevice(c.Context, args[0])
	}
	if err != nil {
		return err
	}
	return printResult(c, struct{}{}, func(w *tabwriter.Writer) { fmt.Fprintf(w, "device %s removed\n", args[0]) })
}

// editDevices applies --remove-device and --device to a guest's devices.
func editDevices(c *cli.Context, devices []specs.Device) ([]specs.Device, error) {
	index := func(name string) int {
		return slices.IndexFunc(devices, func(d specs.Device) bool { return d.Name == name && name != "" })
	}
	for _, name := range commaList(c.String("remove-device")) {
		switch i := index(name); {
		case i < 0:
			return nil, api.Errorf(api.NotFound, "--remove-device: the guest has no device %q", name)
		case devices[i].Type == hostdev.Serial && (specs.Spec{Devices: devices[i+1:]}).HasDevice(hostdev.Serial):
			devices[i] = specs.Device{Type: hostdev.Serial} // the later devices keep their COM ports
		default:
			devices = slices.Delete(devices, i, i+1)
		}
	}
	for _, text := range c.StringSlice("device") {
		name, option, _ := strings.Cut(text, ",")
		required, known := map[string]bool{"": false, "optional": false, "required=false": false, "required": true, "required=true": true}[option]
		if name == "" || !known {
			return nil, usageErrorf(c, "--device %q: use NAME or NAME,required", text)
		}
		if index(name) < 0 {
			devices = append(devices, specs.Device{Name: name})
		}
		devices[index(name)].Required = required
	}
	return append([]specs.Device{}, devices...), nil
}

func guestDeviceText(d api.GuestDevice) string {
	return d.Name + ", " + d.Type + ifElse(d.Required, ", required", "") + ifElse(d.Attached, ", attached", "") +
		ifElse(d.Problem != "", ", MISSING: "+d.Problem, "")
}
