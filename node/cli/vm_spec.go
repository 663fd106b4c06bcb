package cli

import (
	"slices"
	"strings"
	"time"

	"github.com/urfave/cli/v2"

	"vmctl/vm/parse"
	"vmctl/vm/specs"
)

// specFlags returns the flags that describe a guest, mostly named after the keys of the spec file.
// change is set for `vm set`, where an omitted flag leaves its setting unchanged.
func specFlags(change bool) []cli.Flag {
	defaultText := func(text string) string {
		if change {
			return "unchanged"
		}
		return text
	}
	// `vmctl vm set` cannot change a guest's image, disks, kernel or initrd. It still accepts these
	// flags, hidden from its help, so that the agent can explain what to do instead.
	return slices.Concat([]cli.Flag{
		&cli.IntFlag{Name: "cpus", Usage: "`NUMBER` of virtual CPUs", DefaultText: defaultText("1")},
		&cli.StringFlag{Name: "memory", Usage: "memory `SIZE`, such as 512M or 2GiB", DefaultText: defaultText("512M")},
		&cli.StringFlag{Name: "image", Usage: "copy the first disk from an image `FILE`, name or https URL; append ,size=20G to enlarge it", Hidden: change},
		&cli.StringSliceFlag{Name: "disk", Usage: "add a `DISK`; see above", Hidden: change},
		&cli.StringSliceFlag{Name: "nic", Usage: "network interface (`NIC`); see above"},
		&cli.StringSliceFlag{Name: "allow-in", Usage: "let only connections that match a `RULE` reach the guest; see above"},
		&cli.StringSliceFlag{Name: "allow-out", Usage: "let the guest open only connections that match a `RULE`; see above"},
		&cli.StringSliceFlag{Name: "device", Usage: "add the host device `NAME`, or NAME,required; see 'vmctl device'; can be repeated"},
		&cli.StringFlag{Name: "description", Usage: "free `TEXT` about the guest"},
		&cli.StringSliceFlag{Name: "label", Usage: "set a `LABEL`, as KEY=VALUE" + ifElse(change, "; KEY= removes it", "") + "; can be repeated"},
		&cli.BoolFlag{Name: "template", Usage: "keep the guest only for 'vmctl vm clone'; it cannot be started", DisableDefaultText: true},
		&cli.BoolFlag{Name: "locked", Usage: "refuse to remove the guest or a disk, or to restore over it; --locked=false unlocks", DisableDefaultText: true},
		&cli.StringFlag{Name: "kernel", Usage: "boot this kernel `FILE` directly", Hidden: change},
		&cli.StringFlag{Name: "initrd", Usage: "initrd `FILE` for --kernel", Hidden: change},
		&cli.StringFlag{Name: "append", Usage: "kernel command `LINE` for --kernel"},
		&cli.StringFlag{
			Name: "display", Usage: "display `KIND`: none, or vnc (VGA with VNC on a unix socket, listed by 'vmctl vm show')",
			DefaultText: defaultText(specs.DisplayNone),
		},
		&cli.StringFlag{
			Name: "machine", Usage: "QEMU machine `TYPE`: a versioned q35, or auto",
			DefaultText: defaultText(specs.DefaultMachine + ", or the newest that all hosts have"),
		},
		&cli.StringFlag{
			Name: "cpu", Usage: "CPU `MODEL`: auto, a level such as x86-64-v3, or a QEMU model",
			DefaultText: defaultText("the highest level common to all hosts"),
		},
		&cli.StringFlag{Name: "accel", Usage: "accelerator `NAME`: auto, kvm or tcg", DefaultText: defaultText("auto")},
		&cli.IntFlag{
			Name: "queues", Usage: "`NUMBER` of queues per virtio disk and per vhost-net NIC",
			DefaultText: defaultText("with KVM, --cpus up to 4; 1 with resume or ft"),
		},
		&cli.BoolFlag{Name: "vhost", Usage: "use vhost-net for virtio NICs on bridges", DefaultText: defaultText("true with KVM, except with ft")},
		&cli.StringFlag{
			Name: "protection", Usage: "`LEVEL`: none, restart (boot elsewhere), resume (from a checkpoint) or ft (fault tolerant)",
			DefaultText: defaultText("restart in a cluster, otherwise none"),
		},
		&cli.BoolFlag{
			Name: "durable", Usage: "with resume: lose no commit that a client has seen, by holding output after a flush until its checkpoint",
			DefaultText: defaultText("true"),
		},
		&cli.Float64Flag{Name: "interval", Usage: "checkpoint interval in `SECONDS`", DefaultText: defaultText("0.5")},
		&cli.StringFlag{
			Name: "latency", Usage: "with ft: longest `TIME` that a busy guest's output waits for its checkpoint, such as 25ms",
			DefaultText: defaultText("50ms"),
		},
		&cli.Float64Flag{
			Name: "max-slowdown", Usage: "with resume or ft: pause the guest for at most `PERCENT` of the time",
			DefaultText: defaultText("33 while it is busy"),
		},
		&cli.StringFlag{Name: "replica-on", Usage: "in a grown cluster: keep the replica on `NODE`; empty lets vmctl choose"},
		switchFlag("allow-unencrypted", "let disks and replicas go from encrypted to unencrypted storage"),
		&cli.StringFlag{
			Name: "degraded", Usage: "with ft: `ACTION` while unprotected: run (send output unbuffered) or hold (block it)",
			DefaultText: defaultText("run"),
		},
		&cli.BoolFlag{
			Name: "fast-failover", Usage: "with ft: fail over without waiting for the lease; not with host devices",
			DefaultText: defaultText("false"),
		},
		&cli.StringFlag{
			Name: "activity-log", Usage: "limit the activity log, which a resync compares after a crash, to `SIZE`",
			DefaultText: defaultText("4G, growing"),
		},
		&cli.StringFlag{Name: "resync-rate", Usage: "limit disk resync to `SIZE` per second; 0: no limit", DefaultText: defaultText("0")},
		&cli.StringFlag{
			Name: "restart", Usage: "`WHEN` to restart the guest on this node after it exits: never, on-failure or always",
			DefaultText: defaultText("on-failure"),
		},
		&cli.IntFlag{Name: "restart-attempts", Usage: "give up after `NUMBER` restarts within an hour; 1000: never", DefaultText: defaultText("1000")},
		&cli.StringFlag{
			Name: "stop-timeout", Usage: "kill the guest if it has not shut down after `TIME`, and its disks are idle",
			DefaultText: defaultText("1m; 10m with --os windows"),
		},
		&cli.StringFlag{
			Name: "on-crash", Usage: "recover from a guest crash with `METHOD`: restart (boot), resume (checkpoint) or snapshot",
			DefaultText: defaultText("restart"),
		},
		&cli.Float64Flag{
			Name: "hang-timeout", Usage: "with --on-crash: treat the guest as crashed after `SECONDS` without a sign of life",
			DefaultText: defaultText("120"),
		},
		&cli.StringFlag{Name: "isolation", Usage: "`ACTION` on the owner when the guest's lease expires: freeze or stop", DefaultText: defaultText("freeze")},
		&cli.StringFlag{
			Name: "recovery", Usage: "`ACTION` on the partner after a failover: resume, restart (boot) or leave (do not start)",
			DefaultText: defaultText("resume"),
		},
		&cli.IntFlag{Name: "priority", Usage: "start priority: guests with a higher `NUMBER` start first", DefaultText: defaultText("0")},
		&cli.StringSliceFlag{Name: "after", Usage: "start only after guest `NAME` is running; can be repeated"},
		&cli.IntFlag{Name: "attempts", Usage: "give up after `NUMBER` consecutive failed starts; 1000: never", DefaultText: defaultText("1000")},
		&cli.Float64Flag{Name: "backoff", Usage: "wait `SECONDS` after a failed start; doubles each time", DefaultText: defaultText("5")},
		&cli.StringFlag{
			Name: "failback", Usage: "`WHEN` to migrate back to the home node after a failover: never or when-synced",
			DefaultText: defaultText("never"),
		},
		&cli.Float64Flag{Name: "failback-delay", Usage: "fail back only after `SECONDS` without problems", DefaultText: defaultText("60")},
		&cli.StringFlag{Name: "home", Usage: "home `NODE` of the guest", DefaultText: defaultText("the node that creates it")},
		&cli.BoolFlag{Name: "pinned", Usage: "exclude the guest from migration by 'vmctl balance'", DisableDefaultText: true},
		&cli.StringFlag{Name: "host-label", Usage: "place the guest and its replica only on nodes with these `LABELS`, such as rack=1,gpu=yes"},
		&cli.StringFlag{Name: "anti-affinity", Usage: "have placement and 'vmctl balance' keep the guest apart from these `GUESTS`, such as db1,db2"},
		&cli.BoolFlag{
			Name: "standby", Usage: "keep a standby QEMU on the partner for faster failover; uses 53 MB there",
			DefaultText: defaultText("true"), Value: true,
		},
		&cli.BoolFlag{Name: "autostart", Usage: "start the guest when its home node boots, even if it was stopped", DisableDefaultText: true},
	}, platformFlags(change), limitFlags(change), cloudInitFlags(change))
}

const deviceOptionsHelp = `--disk and --nic can be repeated. Separate their options with commas:
   --disk 10G                      an empty disk; short for size=10G
   --disk image=FILE[,size=20G]    a copy of an image, optionally enlarged
   --disk path=FILE,format=raw     an existing disk, used in place
      more options: name=N, format=raw|qcow2, preallocate=true, bus=virtio|sata, removable=true,
      serial=TEXT, pool=POOL, replica-pool=POOL (see 'vmctl pool add --help')
` + nicOptionsHelp

const nicOptionsHelp = `   --nic user,forward=tcp:127.0.0.1:8080:80
                                   NAT; forwards host port 8080 to guest port 80
   --nic bridge=br0                attached to a host bridge
   --nic network=back              on a guest-only network that spans all hosts
   --nic tap=tap0                  attached to an existing tap device
      more options: mac=52:54:00:12:34:56, model=virtio|e1000e, removable=true, vlan=20,
      filter=off (allow other source MAC addresses), ip=10.0.0.5 (allow only this source IP),
      trunk=20+30|all (pass these VLANs tagged), dhcp-server=on (hand out addresses and routes),
      any-address=on (claim others' addresses), host-access=on (with user: reach the host)

` + firewallHelp

// specFields converts the given flags into spec file fields, so that the same strict parser
// validates flags and files.
func specFields(c *cli.Context) (map[string]any, error) {
	if err := checkSpecFlags(c); err != nil {
		return nil, err
	}
	fields := map[string]any{}
	for _, name := range []string{
		"cpus", "memory", "append", "display", "machine", "cpu", "accel", "queues", "vhost", "isolation", "standby", "autostart", "description", "template",
		"locked",
	} {
		if c.IsSet(name) {
			fields[name] = c.Value(name)
		}
	}
	for _, name := range []string{"kernel", "initrd"} {
		if c.IsSet(name) {
			fields[name] = absPath(c.String(name))
		}
	}
	addPlatformFields(c, fields)
	if err := addFirewallFields(c, fields); err != nil {
		return nil, err
	}
	allowDiskImageNames(c, "image="+c.String("image"))
	allowDiskImageNames(c, c.StringSlice("disk")...)
	var err error
	if c.IsSet("label") {
		warnOfLabelLists(c)
		if fields["labels"], err = labelFields(c); err != nil {
			return nil, err
		}
	}
	if c.IsSet("device") || c.IsSet("remove-device") {
		var current specs.Spec
		if c.Command.Name == "set" {
			if current, err = fetchSpec(c, c.Args().First()); err != nil {
				return nil, err
			}
		}
		if fields["devices"], err = editDevices(c, current.Devices); err != nil {
			return nil, err
		}
	}
	if err := addLimitFields(c, fields); err != nil {
		return nil, err
	}
	if cloudInit, err := cloudInitFields(c); err != nil {
		return nil, err
	} else if len(cloudInit) > 0 {
		fields["cloud_init"] = cloudInit
	}
	protection := map[string]any{}
	if c.IsSet("protection") {
		protection["level"] = c.String("protection")
	}
	if c.IsSet("durable") {
		protection["durable"] = c.Bool("durable")
	}
	if c.IsSet("interval") {
		protection["interval_seconds"] = c.Float64("interval")
	}
	if c.IsSet("latency") {
		latency, err := parse.Duration(c.String("latency"))
		if err != nil || latency < 10*time.Millisecond || latency > time.Second {
			return nil, usageErrorf(c, "--latency %s: use a time from 10ms to 1s, such as 25ms", c.String("latency"))
		}
		protection["latency_seconds"] = latency.Seconds()
	}
	if c.IsSet("max-slowdown") {
		protection["max_slowdown"] = c.Float64("max-slowdown")
	}
	if c.IsSet("replica-on") {
		protection["replica_on"] = c.String("replica-on")
	}
	if c.IsSet("allow-unencrypted") {
		protection["allow_unencrypted"] = c.Bool("allow-unencrypted")
	}
	if c.IsSet("degraded") {
		protection["degraded"] = c.String("degraded")
	}
	if c.IsSet("fast-failover") {
		protection["fast_failover"] = c.Bool("fast-failover")
	}
	if c.IsSet("activity-log") {
		protection["hot_set"] = c.String("activity-log")
	}
	if c.IsSet("resync-rate") {
		protection["resync_rate"] = c.String("resync-rate")
	}
	if len(protection) > 0 {
		fields["protection"] = protection
	}
	restart := map[string]any{}
	if c.IsSet("restart") {
		restart["policy"] = c.String("restart")
	}
	if c.IsSet("restart-attempts") {
		restart["attempts"] = c.Int("restart-attempts")
	}
	if c.IsSet("stop-timeout") {
		timeout, err := parse.Duration(c.String("stop-timeout"))
		if err != nil || timeout < 0 {
			return nil, usageErrorf(c, "--stop-timeout %s: use a time such as 5m, or 0 for the default", c.String("stop-timeout"))
		}
		restart["stop_timeout_seconds"] = timeout.Seconds()
	}
	if c.IsSet("on-crash") {
		restart["on_crash"] = c.String("on-crash")
	}
	if c.IsSet("hang-timeout") {
		restart["silence_seconds"] = c.Float64("hang-timeout")
	}
	if len(restart) > 0 {
		fields["restart"] = restart
	}
	if recovery := recoveryFields(c); len(recovery) > 0 {
		fields["recovery"] = recovery
	}
	for _, list := range []struct{ flag, field string }{{"disk", "disks"}, {"nic", "nics"}} {
		var items []map[string]any
		if list.flag == "disk" && c.IsSet("image") {
			options, err := parseDeviceOptions("disk", "image="+c.String("image"))
			if err != nil {
				return nil, err
			}
			items = append(items, options)
		}
		for _, text := range c.StringSlice(list.flag) {
			options, err := parseDeviceOptions(list.flag, text)
			if err != nil {
				return nil, err
			}
			items = append(items, options)
		}
		if items != nil {
			fields[list.field] = items
		}
	}
	return fields, nil
}

// recoveryFields returns the recovery policy fields for the flags that were given.
func recoveryFields(c *cli.Context) map[string]any {
	fields := map[string]any{}
	for flag, field := range map[string]string{
		"recovery": "action", "priority": "priority", "attempts": "attempts", "backoff": "backoff_seconds",
		"failback": "failback", "failback-delay": "settle_seconds", "home": "home", "pinned": "pinned",
	} {
		if c.IsSet(flag) {
			fields[field] = c.Value(flag)
		}
	}
	if c.IsSet("host-label") {
		fields["host_labels"] = append([]string{}, commaList(c.String("host-label"))...)
	}
	if c.IsSet("anti-affinity") {
		fields["apart_from"] = append([]string{}, commaList(c.String("anti-affinity"))...)
	}
	if c.IsSet("after") {
		after := []string{}
		for _, name := range c.StringSlice("after") {
			if name != "" { // an empty name clears the list
				after = append(after, name)
			}
		}
		fields["after"] = after
	}
	return fields
}

// checkSpecFlags rejects empty and zero flag values, because the spec would treat them as unset and
// silently use the default. An empty value often comes from an unset variable in a script.
// checkSpecFlags also parses sizes, so that an error names the flag rather than the spec field.
func checkSpecFlags(c *cli.Context) error {
	for _, flag := range specFlags(false) {
		name := flag.Names()[0]
		_, isBool := flag.(*cli.BoolFlag)
		clears := slices.Contains(strings.Fields("kernel initrd append user password cloud-init network-config gateway boot description replica-on host-label"), name)
		if !c.IsSet(name) || isBool || (clears || plainFlags[name].clearable) && c.Command.Name == "set" {
			continue
		}
		value := c.Value(name)
		if number := c.String(name); name == "cpu" && number != "" && strings.Trim(number, "0123456789") == "" {
			return usageErrorf(c, "--cpu %s: this is the model; for the number of CPUs use --cpus %s", number, number)
		}
		if value == "" {
			return usageErrorf(c, "--%s is empty; leave the flag out %s", name, ifElse(c.Command.Name == "set", "to change nothing", "for the default"))
		}
		if name == "memory" || name == "resync-rate" || name == "activity-log" {
			size, err := specs.ParseSize(c.String(name))
			if err != nil {
				return usageErrorf(c, "--%s: %v", name, err)
			}
			value = int(size)
		}
		acceptsZero := slices.Contains([]string{"priority", "resync-rate", "max-cpus", "cpu-limit", "cpu-weight", "max-slowdown"}, name)
		if (value == 0 || value == 0.0) && !acceptsZero {
			return usageErrorf(c, "--%s 0: use more than 0; %s is the default", name, flag.(cli.DocGenerationFlag).GetDefaultText())
		}
	}
	return nil
}
