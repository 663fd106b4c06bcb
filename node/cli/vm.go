package cli

import (
	"cmp"
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strings"
	"text/tabwriter"

	"github.com/urfave/cli/v2"

	"vmctl/node/api"
	"vmctl/vm/specs"
)

func vmCommand() *cli.Command {
	return commandGroup("vm", "create, run and inspect guests",
		vmCreateCommand(), vmSetCommand(), vmRenameCommand(), vmCloneCommand(),
		&cli.Command{Name: "ls", Usage: "list guests", Flags: []cli.Flag{selectorFlag()}, Action: vmList},
		&cli.Command{Name: "show", Usage: "show the state and the spec of a guest", ArgsUsage: "NAME", Action: vmShow},
		vmVerbCommand(api.Start, "start a guest and wait until it runs", forceFlag("skip the failover capacity check"),
			switchFlag("confirm-not-promoted", "start a replicated guest although its other site does not answer")),
		vmVerbCommand(api.Stop, "shut a guest down, and wait while it saves its data", stopTimeoutFlag()),
		vmVerbCommand(api.Reboot, "shut a guest down, make its pending changes and start it", stopTimeoutFlag()),
		vmVerbCommand(api.Kill, "stop a guest immediately, like a power cut"),
		vmVerbCommand(api.Reset, "reset a guest, like its reset button"),
		vmVerbCommand(api.Pause, "pause a guest; it stays in memory"),
		vmVerbCommand(api.Unpause, "resume a paused guest"),
		&cli.Command{
			Name: "rm", Usage: "remove a stopped guest with its disks, its replica and its diverged disks", ArgsUsage: "NAME",
			Flags:  []cli.Flag{forceFlag("stop the guest, ignore an unreachable partner, and delete disks that changed after it left this site")},
			Action: vmRemove,
		},
		vmSSHCommand(), vmExecCommand(), vmTuneCommand(), vmConsoleCommand(), vmLogsCommand(), vmWaitCommand(), vmDivergedCommand(),
		vmRegisterCommand(), vmVerifyCommand(), vmDiskCommand(), vmNICCommand(), vmCDROMCommand(),
	)
}

func stopTimeoutFlag() cli.Flag {
	return &cli.DurationFlag{Name: "timeout", Usage: "kill a guest that has not shut down after `TIME`, such as 30s", DefaultText: "its --stop-timeout"}
}

func vmList(c *cli.Context) error {
	if _, err := exactArgs(c); err != nil {
		return err
	}
	vms, err := selectGuests(c)
	if err != nil {
		return err
	}
	return printResult(c, vms, func(w *tabwriter.Writer) {
		if len(vms) == 0 {
			fmt.Fprintln(w, ifElse(c.IsSet("label"), "no guest matches", "no guests yet; see `vmctl vm create --help`"))
			return
		}
		printVMTable(w, vms)
	})
}

func vmRemove(c *cli.Context) error {
	args, err := exactArgs(c, "NAME")
	if err != nil {
		return err
	}
	removal, err := agentClient(c).RemoveVM(c.Context, args[0], c.Bool("force"))
	if err != nil {
		return err
	}
	printWarnings(c, removal.Warnings...)
	return printResult(c, removal, func(w *tabwriter.Writer) {
		fmt.Fprintf(w, "%s removed\n", args[0])
		for _, f := range removal.Deleted {
			fmt.Fprintf(w, "deleted\t%s\n", f)
		}
		for _, f := range removal.Left {
			fmt.Fprintf(w, "left\t%s\n", f)
		}
	})
}

func selectorFlag() cli.Flag {
	return &cli.StringSliceFlag{Name: "label", Aliases: []string{"l"}, Usage: "select guests by `LABEL`: KEY=VALUE, KEY!=VALUE, KEY or !KEY; all must match"}
}

// selectGuests lists the guests that --label selects.
func selectGuests(c *cli.Context) ([]api.VM, error) {
	matches, err := specs.ParseLabelSelector(c.StringSlice("label"))
	if err != nil {
		return nil, usageErrorf(c, "%v", err)
	}
	vms, err := agentClient(c).VMs(c.Context)
	return slices.DeleteFunc(vms, func(v api.VM) bool { return !matches(v.Labels) }), err
}

// inStartOrder sorts guests by priority, and puts each behind those that it starts after.
func inStartOrder(vms []api.VM) (sorted []api.VM) {
	recovery := map[string]specs.Recovery{}
	for _, v := range vms {
		spec, _ := decodeSpec(v)
		recovery[v.UUID] = spec.Recovery
	}
	vms = slices.SortedStableFunc(slices.Values(vms), func(a, b api.VM) int {
		return cmp.Compare(recovery[b.UUID].Priority, recovery[a.UUID].Priority)
	})

	seen := map[string]bool{}
	var visit func(api.VM)
	visit = func(v api.VM) {
		if seen[v.UUID] {
			return
		}
		seen[v.UUID] = true
		for _, other := range vms {
			if slices.Contains(recovery[v.UUID].After, other.Name) {
				visit(other)
			}
		}
		sorted = append(sorted, v)
	}
	for _, v := range vms {
		visit(v)
	}
	return sorted
}

// labelFields parses the --label flags of `vm create` and `vm set`.
func labelFields(c *cli.Context) (map[string]string, error) {
	labels := map[string]string{}
	for _, text := range c.StringSlice("label") {
		key, value, ok := strings.Cut(text, "=")
		if _, repeated := labels[key]; !ok || repeated || key == "" {
			return nil, usageErrorf(c, "--label %.100q: give KEY=VALUE, once for each key", text)
		}
		labels[key] = value
	}
	return labels, nil
}

func labelsText(labels map[string]string) string {
	var pairs []string
	for _, key := range slices.Sorted(maps.Keys(labels)) {
		pairs = append(pairs, key+"="+labels[key])
	}
	return strings.Join(pairs, ", ")
}

func vmRenameCommand() *cli.Command {
	return &cli.Command{
		Name: "rename", Usage: "rename a guest, even while it runs", ArgsUsage: "OLD NEW",
		Description: "The guest keeps its UUID, protection, snapshots, backups and schedules. The --after and\n" +
			"--anti-affinity of other guests follow. cloud-init sets the new host name at the next boot.",
		Action: func(c *cli.Context) error {
			args, err := exactArgs(c, "OLD", "NEW")
			if err != nil {
				return err
			}
			v, err := agentClient(c).Rename(c.Context, args[0], args[1])
			if err != nil {
				return err
			}
			printWarnings(c, v.Warnings...)
			return printResult(c, v, func(w *tabwriter.Writer) { fmt.Fprintf(w, "%s renamed to %s\n", args[0], v.Name) })
		},
	}
}

// decodeSpec converts the untyped spec in an API response to a specs.Spec.
func decodeSpec(v api.VM) (spec specs.Spec, err error) {
	data, err := json.Marshal(v.Spec)
	if err == nil {
		err = json.Unmarshal(data, &spec)
	}
	return spec, err
}
