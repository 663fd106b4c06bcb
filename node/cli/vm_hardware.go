package cli

import (
	"cmp"
	"errors"
	"fmt"
	"path/filepath"
	"strconv"
	"strings"
	"text/tabwriter"

	"github.com/urfave/cli/v2"
	"go.yaml.in/yaml/v4"

	"vmctl/node/api"
	"vmctl/vm/parse"
	"vmctl/vm/specs"
)

const hotplugResyncNote = "A running, protected guest is paused for a moment, so that its replica stays in sync."

func deviceAddCommand(kind, argument string) *cli.Command {
	flags := []cli.Flag{pendingFlag(), forceFlag("skip the free space and MAC address checks")}
	if kind == "disk" {
		flags = append(flags, checksumFlag("a downloaded image"), &cli.StringFlag{
			Name: "from", Usage: "attach a disk of a snapshot, backup or recovery point, read-only: `NAME|ID[:DISK]`; DISK is then only name=NAME",
		})
	}
	return &cli.Command{
		Name: "add", Usage: "add a " + ifElse(kind == "nic", "NIC", kind), ArgsUsage: "NAME " + argument,
		Description: fmt.Sprintf("%s takes the same options as 'vmctl vm create --%s'.\n%s", argument, kind, hotplugResyncNote),
		Flags:       flags,
		Action: deviceAction(argument, func(c *cli.Context, agent api.DeviceClient, name, text string) (api.VM, error) {
			if c.IsSet("from") {
				diskName, isName := strings.CutPrefix(text, "name=")
				if text != "" && !isName || c.Bool("pending") || c.IsSet("checksum") {
					return api.VM{}, usageErrorf(c, "--from takes no other option than name=NAME")
				}
				return agent.Attach(c.Context, name, api.AttachOptions{From: c.String("from"), Name: diskName})
			}
			allowDiskImageNames(c, text)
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
			if c.Bool("pending") {
				return agent.AddOrDefer(c.Context, name, kind+"s", options)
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
			if kind == "nic" {
				device = parse.MAC(device)
			}
			return agent.Remove(c.Context, name, kind+"s", device, c.Bool("delete"))
		}),
	}
}

func deviceAction(argument string, do func(c *cli.Context, agent api.DeviceClient, name, what string) (api.VM, error)) cli.ActionFunc {
	return func(c *cli.Context) error {
		args, err := exactArgs(c, "NAME", argument)
		if c.IsSet("from") && c.NArg() == 1 {
			args, err = []string{c.Args().First(), ""}, nil
		}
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
		for _, a := range spec.Attachments {
			devices = append(devices, "read-only disk "+a.Name)
		}
		for _, n := range spec.NICs {
			devices = append(devices, "NIC "+n.MAC)
		}
		printWarnings(c, v.Warnings...)
		return printResult(c, v, func(w *tabwriter.Writer) {
			fmt.Fprintf(w, "%s has %s\n", v.Name, cmp.Or(strings.Join(devices, ", "), "no disks and no NICs"))
			printPending(w, v)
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
			if _, err := specs.ParseSize(size); err != nil {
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

func vmCDROMCommand() *cli.Command {
	return &cli.Command{
		Name: "cdrom", Usage: "insert or eject a guest's CD", ArgsUsage: "NAME FILE|eject",
		Description: `The guest can be running. FILE is a path on the guest's host, or a name from 'vmctl image ls'.
The guest and its replica each get a copy of the file.`,
		Flags:  []cli.Flag{&cli.IntFlag{Name: "drive", Value: 1, Usage: "`NUMBER` of the drive: 1 or 2"}},
		Action: vmCDROM,
	}
}

func vmCDROM(c *cli.Context) error {
	args, err := exactArgs(c, "NAME", "FILE|eject")
	if err != nil {
		return err
	}
	spec, err := fetchSpec(c, args[0])
	if err != nil {
		return err
	}
	drives, n := spec.CDROMs, c.Int("drive")
	if n < 1 || n > len(drives) {
		return api.Errorf(api.Conflict, "%s has no CD drive %d", spec.Name, n).
			WithHint("To add a drive, stop the guest and run `vmctl vm set %s --cdrom FILE`. Give the flag twice for two drives.", spec.Name)
	}
	result := "is empty"
	if drives[n-1] = (specs.Drive{}); args[1] != "eject" {
		drives[n-1].Image, result = imagePath(c, args[1]), "has "+args[1]
	}
	change, err := yaml.Marshal(map[string]any{"cdroms": drives})
	if err != nil {
		return err
	}
	agent := agentClient(c)
	defer agent.Close()
	v, err := agent.Change(c.Context, spec.Name, change)
	if err != nil {
		return err
	}
	return printResult(c, v, func(w *tabwriter.Writer) { fmt.Fprintf(w, "CD drive %d of %s %s\n", n, v.Name, result) })
}

// absPath makes a path absolute, because the agent has a different working directory. An empty path
// stays empty.
func absPath(file string) string {
	absolute, err := filepath.Abs(file)
	if err != nil || file == "" {
		return file
	}
	return absolute
}

// parseDeviceOptions parses the "key=value,key=value" argument of --disk or --nic. A first element
// without "=" is the disk's size or the NIC's type.
func parseDeviceOptions(flag, text string) (map[string]any, error) {
	options := map[string]any{}
	for i, part := range strings.Split(text, ",") {
		key, value, ok := strings.Cut(part, "=")
		if defaultKey := map[string]string{"disk": "size", "nic": "type"}[flag]; !ok {
			if guessedKey := guessOptionKey(flag, part); i > 0 || guessedKey != defaultKey && guessedKey != "" {
				if strings.HasPrefix(part, " ") {
					return nil, api.Errorf(api.Usage, "--%s %s: a comma separates options, and an option cannot start with a space", flag, text).
						WithHint("To use a file with a comma in its name, put it in a spec file: see `vmctl vm create --help`.")
				}
				return nil, api.Errorf(api.Usage, "--%s %s: %v", flag, text, missingKeyError(flag, part)).WithHint(deviceOptionsHint)
			}
			key, value = defaultKey, part
		}
		key = parse.Trim(key)
		key = cmp.Or(specs.SpecErrorHints().Aliases[key], key)
		err := addDeviceOption(options, key, trimmed(value))
		if err == nil {
			err = checkDeviceOption(flag, key)
		}
		if err != nil {
			return nil, api.Errorf(api.Usage, "--%s %s: %v", flag, text, err).WithHint(deviceOptionsHint)
		}
	}
	return options, nil
}

func checkDeviceOption(flag, key string) error {
	if flag == "nic" {
		return parse.CheckOption[specs.NIC](key)
	}
	return parse.CheckOption[specs.Disk](key)
}

const deviceOptionsHint = "See `vmctl vm create --help`."

// addDeviceOption validates one key=value pair of a disk or NIC and adds it to options.
func addDeviceOption(options map[string]any, key, value string) error {
	if key == "" {
		return fmt.Errorf("%q has no key before the =", "="+value)
	}
	if value == "" {
		return fmt.Errorf("%s has no value", key)
	}
	if key == "forward" || key == "ip" {
		list, _ := options[key].([]string)
		options[key] = append(list, value)
		return nil
	}
	if options[key] != nil {
		return fmt.Errorf("%s is given twice", key)
	}
	switch key {
	case "image", "path":
		if key == "image" && isHTTPURL(value) {
			options[key] = value
			break
		}
		if strings.Contains(value, "://") {
			return fmt.Errorf("%s must be a local file: download %s first", key, value)
		}
		options[key] = absPath(value)
	case "vlan", "slot":
		n, err := strconv.Atoi(value)
		if err != nil || n < 1 {
			return fmt.Errorf("%s: use a number of 1 or more", key)
		}
		options[key] = n
	case "preallocate", "removable", "dhcp_server", "any_address", "host_access":
		on, err := parse.Bool(value)
		if err != nil {
			return fmt.Errorf("%s: %w", key, err)
		}
		options[key] = on
	case "size":
		size, err := specs.ParseSize(value)
		if err != nil && looksLikeFile(value) {
			return missingKeyError("disk", value)
		}
		if err != nil {
			return err
		}
		if size == 0 {
			return errors.New("size: use more than 0")
		}
		options[key] = canonicalSize(value)
	case "mac":
		options[key] = parse.MAC(value)
	default:
		options[key] = value
	}
	return nil
}
