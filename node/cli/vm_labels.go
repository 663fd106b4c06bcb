package cli

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
	"text/tabwriter"

	"github.com/urfave/cli/v2"

	"vmctl/node/api"
	"vmctl/vm"
)

func selectorFlag() cli.Flag {
	return &cli.StringSliceFlag{Name: "label", Aliases: []string{"l"}, Usage: "select guests by `LABEL`: KEY=VALUE, KEY!=VALUE, KEY or !KEY; all must match"}
}

// selectGuests lists the guests that --label selects.
func selectGuests(c *cli.Context) ([]api.VM, error) {
	matches, err := vm.ParseLabelSelector(c.StringSlice("label"))
	if err != nil {
		return nil, usageErrorf(c, "%v", err)
	}
	vms, err := agentClient(c).VMs(c.Context)
	return slices.DeleteFunc(vms, func(v api.VM) bool { return !matches(v.Labels) }), err
}

// actOnSelected applies a lifecycle operation to each selected guest that is not in the resulting state yet. One
// failure does not spare the other guests.
func actOnSelected(c *cli.Context, verb api.LifecycleOperation, act func(guest string) (api.VM, error)) error {
	if c.NArg() > 0 {
		return usageErrorf(c, "give NAME or --label, not both")
	}
	vms, err := selectGuests(c)
	if vms = slices.DeleteFunc(vms, func(v api.VM) bool { return v.Template }); err != nil || len(vms) == 0 {
		return cmp.Or(err, error(api.Errorf(api.NotFound, "no guest matches --label %s", strings.Join(c.StringSlice("label"), " "))))
	}
	if vms = inStartOrder(vms); verb == api.Stop {
		slices.Reverse(vms)
	}
	var failed []string
	for i, v := range vms {
		if stopped := v.State == "stopped"; verb == api.Start && v.Run && !stopped || verb != api.Start && !v.Run && stopped || verb == api.Pause && v.State == "paused" || verb == api.Unpause && v.State == "running" {
			continue
		}
		if result, actErr := act(v.UUID); c.Context.Err() != nil {
			return c.Context.Err()
		} else if actErr != nil {
			reportError(actErr, c.App.ErrWriter)
			failed = append(failed, v.Name)
			err = api.Errorf(api.AsError(actErr).Code, "%s failed for %s", verb, strings.Join(failed, ", "))
		} else {
			vms[i] = result
		}
	}
	return cmp.Or(printResult(c, vms, func(w *tabwriter.Writer) {
		for _, v := range vms {
			fmt.Fprintf(w, "%s is %s on %s\n", v.Name, v.State, v.Owner)
		}
	}), err)
}

// inStartOrder puts each guest behind those that it starts after.
func inStartOrder(vms []api.VM) (sorted []api.VM) {
	seen := map[string]bool{}
	var visit func(api.VM)
	visit = func(v api.VM) {
		if seen[v.UUID] {
			return
		}
		seen[v.UUID] = true
		spec, _ := decodeSpec(v)
		for _, other := range vms {
			if slices.Contains(spec.Recovery.After, other.Name) {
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
			return nil, usageErrorf(c, "--label %q: give KEY=VALUE, once for each key", text)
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
