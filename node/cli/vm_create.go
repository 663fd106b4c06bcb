package cli

import (
	"bytes"
	"context"
	"fmt"
	"regexp"
	"slices"
	"text/tabwriter"

	"github.com/urfave/cli/v2"
	"go.yaml.in/yaml/v4"

	"vmctl/node/api"
	"vmctl/vm/parse"
	"vmctl/vm/specs"
)

func vmCreateCommand() *cli.Command {
	return &cli.Command{
		Name: "create", Usage: "create a guest", ArgsUsage: "NAME | -f FILE",
		Description: deviceOptionsHelp + `

A spec file (YAML or JSON) uses the same keys, with disks and nics as lists. 'vmctl vm show'
prints the spec of an existing guest.

Each node needs capacity for its own running guests plus the protected guests that it would take
over if one other node failed. A guest that would not fit is refused (exit code 6) unless you
use --force. The same applies if a host has too little free space to create the disks, or if
another guest on the same bridge has the same MAC or IP address.

In a cluster that has grown, vmctl chooses the guest's node, unless the guest uses files
of this host. A pair does so for --host-label and --anti-affinity. To choose the node
yourself, use 'vmctl --node NAME vm create'.`,
		Flags: append(specFlags(false),
			checksumFlag("a downloaded image"),
			&cli.StringFlag{Name: "file", Aliases: []string{"f"}, Usage: "read the spec from `FILE`; - is standard input"},
			&cli.BoolFlag{Name: "start", Usage: "start the guest after creating it", DisableDefaultText: true},
			forceFlag("skip the failover capacity, free space and MAC address checks")),
		Action: vmCreate,
	}
}

func vmCreate(c *cli.Context) error {
	spec, err := requestedSpec(c)
	if err != nil {
		return err
	}
	agent, placement := agentClient(c).ForNewGuest(c.Context, spec)
	defer agent.Close()
	c.App.Metadata[clientKey] = agent // the owner downloads the images
	if spec, err = downloadSpecImages(c, spec, c.String("checksum")); err != nil {
		return err
	}
	agent.Force = c.Bool("force")
	create := agent.Create
	if c.Bool("start") {
		create = agent.CreateAndStart
	}
	v, err := create(c.Context, spec)
	if err != nil {
		return err
	}
	v.Warnings = append(v.Warnings, antiAffinityWarnings(c.Context, agent, v)...)
	printWarnings(c, v.Warnings...)
	return printResult(c, v, func(w *tabwriter.Writer) {
		fmt.Fprintf(w, "%s created%s, %s\n", v.Name, ifElse(placement.Node == "", "", " on node "+placement.Node), v.State)
	})
}

func requestedSpec(c *cli.Context) ([]byte, error) {
	if !c.IsSet("file") {
		args, err := exactArgs(c, "NAME")
		if err != nil {
			return nil, err
		}
		fields, err := specFields(c)
		if err != nil {
			return nil, err
		}
		fields["name"] = args[0]
		return yaml.Marshal(fields)
	}
	if c.NArg() != 0 {
		return nil, usageErrorf(c, "give NAME or -f FILE, not both: the file contains the name")
	}
	for _, flag := range specFlags(false) {
		if name := flag.Names()[0]; c.IsSet(name) {
			return nil, usageErrorf(c, "give --%s or -f FILE, not both: set it in the file", name)
		}
	}
	data, err := readInput(c, "the spec", c.String("file"))
	return extractSpec(data), err
}

// showTablePrefix matches the start of the table that `vm show` prints. It does not match a YAML
// spec, which has a colon after "name".
var showTablePrefix = regexp.MustCompile(`^name {2,}\S`)

// extractSpec returns the guest spec that is embedded in the table or JSON output of `vm show`. It
// returns any other data, such as a plain spec, unchanged.
func extractSpec(data []byte) []byte {
	if showTablePrefix.Match(data) {
		_, spec, _ := bytes.Cut(data, []byte("\n\n"))
		return spec
	}
	document, err := parse.OnlyDocument(data)
	if err != nil { // the reader of the spec reports it
		return data
	}
	document, isEmbedded := specs.EmbeddedSpec(document)
	if !isEmbedded {
		return data
	}
	spec, err := yaml.Marshal(document.Root())
	if err != nil {
		return data
	}
	return spec
}

func vmSetCommand() *cli.Command {
	return &cli.Command{
		Name: "set", Usage: "change the settings of a guest", ArgsUsage: "NAME",
		Description: `Only the settings that you give are changed, and they apply immediately. Limits can be changed
while the guest runs, as can CPUs and memory up to --max-cpus and --max-memory. For other
hardware, stop the guest first, or store the change for its next start with --pending. See also
'vmctl vm disk' and 'vmctl vm nic'. An empty value ('') clears a setting, such as --ssh-key.

--nic can be repeated, and replaces all NICs of the guest; 'vmctl vm nic set' changes only one.
Separate its options with commas:
` + nicOptionsHelp + ``,
		Flags: append(specFlags(true),
			&cli.StringFlag{Name: "remove-device", Usage: "take these host `DEVICES` from the guest, such as printer,scale"},
			&cli.StringFlag{Name: "bus", Usage: "attach all disks to `BUS` (virtio or sata), or a single disk, as in disk1=virtio", DefaultText: "unchanged"},
			pendingFlag(),
			&cli.BoolFlag{Name: "discard-pending", Usage: "forget all pending changes", DisableDefaultText: true},
			forceFlag("skip the failover capacity and MAC address checks")),
		Action: func(c *cli.Context) error {
			args, err := exactArgs(c, "NAME")
			if err != nil {
				return err
			}
			fields, err := specFields(c)
			if err == nil {
				err = addDiskBusFields(c, args[0], fields)
			}
			if err != nil {
				return err
			}
			if c.Bool("discard-pending") {
				return discardPending(c, args[0], len(fields) > 0)
			}
			if len(fields) == 0 {
				return usageErrorf(c, "nothing to change; give at least one flag")
			}
			change, err := yaml.Marshal(fields)
			if err != nil {
				return api.Errorf(api.Failed, "encode the change: %v", err)
			}
			agent := agentClient(c)
			agent.Force = c.Bool("force")
			send := agent.Change
			if c.Bool("pending") {
				send = agent.ChangeOrDefer
			}
			v, err := send(c.Context, args[0], change)
			if err != nil {
				return err
			}
			if c.IsSet("anti-affinity") {
				v.Warnings = append(v.Warnings, antiAffinityWarnings(c.Context, agent, v)...)
			}
			printWarnings(c, v.Warnings...)
			return printResult(c, v, func(w *tabwriter.Writer) {
				fmt.Fprintf(w, "%s changed\n", v.Name)
				printPending(w, v)
			})
		},
	}
}

// antiAffinityWarnings returns a warning for each --anti-affinity name that matches no guest. Unknown
// names are not an error, because that guest may be created next.
func antiAffinityWarnings(ctx context.Context, agent *api.Client, v api.VM) (warnings []string) {
	spec, _ := v.Spec.(map[string]any)
	recovery, _ := spec["recovery"].(map[string]any)
	names, _ := recovery["apart_from"].([]any)
	if len(names) == 0 {
		return nil
	}
	guests, err := agent.VMs(ctx)
	if err != nil { // ignore the error: the guest has already been created or changed
		return nil
	}
	for _, name := range names {
		if !slices.ContainsFunc(guests, func(g api.VM) bool { return g.Name == name }) {
			warnings = append(warnings, fmt.Sprintf("%s is kept apart from %s, but no guest has that name; `vmctl vm ls` lists them", v.Name, name))
		}
	}
	return warnings
}

func vmCloneCommand() *cli.Command {
	return &cli.Command{
		Name: "clone", Usage: "copy a guest or template to a new guest with its own identity", ArgsUsage: "VM NEW",
		Description: "The original may be running. The clone gets full copies of the disks, its own UUID and MAC\n" +
			"addresses, and no host devices. cloud-init gives it its host name, machine ID, SSH host keys\n" +
			"and address; without --ip it uses DHCP.",
		Flags: []cli.Flag{
			&cli.StringSliceFlag{Name: "ip", Usage: "IP `ADDRESS` of the first NIC, such as 10.0.0.5/24, or dhcp; repeat for further NICs"},
			&cli.StringFlag{Name: "gateway", Usage: "default gateway `ADDRESS`", DefaultText: "that of the original"},
			&cli.StringSliceFlag{Name: "dns", Usage: "DNS server `ADDRESS`; can be repeated", DefaultText: "those of the original"},
			&cli.BoolFlag{Name: "start", Usage: "start the clone", DisableDefaultText: true},
			forceFlag("skip the failover capacity, free space and address checks"),
			unencryptedRestoreFlag(),
		},
		Action: func(c *cli.Context) error {
			args, err := exactArgs(c, "VM", "NEW")
			if err != nil {
				return err
			}
			options := api.CloneOptions{
				Name: args[1], IP: c.StringSlice("ip"), Gateway: c.String("gateway"), DNS: c.StringSlice("dns"),
				Start: c.Bool("start"), Force: c.Bool("force"), AllowUnencrypted: c.Bool("allow-unencrypted"),
			}
			work, err := cloneOnSelectedNode(c, options, func(o api.CloneOptions, show func(api.SnapshotProgress) error) (api.SnapshotProgress, error) {
				return agentClient(c).CloneVM(c.Context, args[0], o, show)
			})
			if err != nil {
				return err
			}
			v, err := agentClient(c).VM(c.Context, args[1])
			if v.Warnings = work.Warnings; err != nil {
				return err
			}
			return printResult(c, v, func(w *tabwriter.Writer) { fmt.Fprintf(w, "%s cloned from %s, %s\n", v.Name, args[0], v.State) })
		},
	}
}

func vmRegisterCommand() *cli.Command {
	return &cli.Command{
		Name: "register", Usage: "list or register guests whose files are on this node but not in its database", ArgsUsage: "[NAME]",
		Description: `Without NAME, the command lists unregistered guests. They appear when the node's database is
lost, or when a guest's files are restored from a backup or copied here. NAME is a guest's name
or UUID. The guest is registered as stopped.

A guest must never run twice, so vmctl asks the other nodes first. If they are unreachable,
make sure that no other host runs the guest, and confirm this with --confirm-peer-off.`,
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
