package cli

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"text/tabwriter"
	"time"

	"github.com/urfave/cli/v2"

	"vmctl/node/api"
	"vmctl/node/task"
)

func nodeMaintenance(c *cli.Context) error {
	args, err := exactArgs(c, "on|off")
	if err != nil {
		return err
	}
	if args[0] != "on" && args[0] != "off" {
		return usageErrorf(c, "%q: use on or off", args[0])
	}
	if args[0] == "off" && c.Bool("replicas") {
		return usageErrorf(c, "--replicas works only with on")
	}
	if args[0] == "on" && c.Bool("failback") {
		return usageErrorf(c, "--failback works only with off")
	}
	if c.Bool("failback") {
		return endMaintenanceWithFailback(c)
	}
	var report api.MaintenanceResult
	done := showDrainProgress(c)
	if c.Bool("replicas") {
		report, err = agentClient(c).DrainWithReplicas(c.Context)
	} else {
		report, err = agentClient(c).Maintenance(c.Context, args[0] == "on")
	}
	if done(); err != nil {
		return err
	}
	printWarnings(c, report.Warnings...)
	err = printResult(c, report, func(w *tabwriter.Writer) {
		fmt.Fprintf(w, "maintenance on node %s is %s\n", report.Node, ifElse(report.On, "on", "off"))
		owners := ownersOf(c, report.Moved, report.Node)
		for _, name := range report.Moved {
			fmt.Fprintf(w, "%s\t%s\n", name, movedText(report.MovedStates[name], owners[name], slices.Contains(report.Rebooted, name)))
		}
		for _, stay := range report.Stay {
			fmt.Fprintf(w, "%s\tSTAYS: %s\n", stay.VM, stay.Reason)
		}
		for _, stay := range report.Stopped {
			fmt.Fprintf(w, "%s\tis stopped and stays here: %s\n", stay.VM, stay.Reason)
		}
		printDrainedReplicas(w, report.Replicas)
	})
	if err == nil && args[0] == "on" && !report.On {
		return api.Errorf(api.Conflict, "node maintenance on: maintenance on %s was turned off during the drain", report.Node).
			WithHint("Do not switch %s off. `vmctl vm ls` shows where the guests are.", report.Node)
	}
	if err == nil && len(report.Stay) > 0 {
		verb := ifElse(len(report.Stay) == 1, "stays", "stay")
		return api.Errorf(api.Conflict, "node maintenance on: %s %s on %s", pluralize(len(report.Stay), "guest"), verb, report.Node).
			WithHint("Before you switch %s off, stop these guests. Or fix the reasons in the list and run `vmctl node maintenance on` again.", report.Node)
	}
	if err == nil && report.Replicas != nil && len(report.Replicas.Stay) > 0 {
		return api.Errorf(api.Conflict, "node maintenance on: %s still has %s", report.Node, pluralize(len(report.Replicas.Stay), "replica")).
			WithHint("These guests are unprotected while %s is off. Their replicas move as soon as the reasons in the list are gone.", report.Node)
	}
	return err
}

// endMaintenanceWithFailback can be repeated, because the agent remembers its guests until the next maintenance.
func endMaintenanceWithFailback(c *cli.Context) error {
	agent := agentClient(c)
	report, err := agent.Maintenance(c.Context, false)
	if err != nil {
		return err
	}

	away := report.Away
	report.Away = nil
	for _, name := range away {
		fmt.Fprintf(c.App.ErrWriter, "migrating %s to %s\n", name, report.Node)
		options := api.MigrationOptions{To: report.Node, KeepHome: true}
		result, err := agent.Migrate(c.Context, name, options, func(api.Migration) error { return nil })
		if c.Context.Err() != nil {
			return cmp.Or(err, c.Context.Err())
		}

		printWarnings(c, result.Warnings...)
		if err != nil && !isOwnedBy(c, name, report.Node) { // it may have failed back by itself
			report.Away = append(report.Away, name)
			report.Stay = append(report.Stay, api.UnmigratedGuest{VM: name, Reason: api.AsError(err).Message})
		} else {
			report.Moved = append(report.Moved, name)
		}
	}

	err = printResult(c, report, func(w *tabwriter.Writer) {
		fmt.Fprintf(w, "maintenance on node %s is off\n", report.Node)
		for _, name := range report.Moved {
			fmt.Fprintf(w, "%s\tis back on %s\n", name, report.Node)
		}
		for _, stay := range report.Stay {
			fmt.Fprintf(w, "%s\tSTAYS AWAY: %s\n", stay.VM, stay.Reason)
		}
	})
	if err != nil || len(report.Stay) == 0 {
		return err
	}
	return api.Errorf(api.Conflict, "node maintenance off: %s could not return to %s", pluralize(len(report.Stay), "guest"), report.Node).
		WithHint("Fix the reasons in the list, and run `vmctl node maintenance off --failback` again.")
}

func isOwnedBy(c *cli.Context, name, node string) bool {
	v, err := agentClient(c).VM(c.Context, name)
	return err == nil && v.Owner == node
}

func printDrainedReplicas(w *tabwriter.Writer, replicas *api.DrainedReplicas) {
	if replicas == nil {
		return
	}
	for _, name := range replicas.Moved {
		fmt.Fprintf(w, "%s\thas its replica on another node\n", name)
	}
	for _, stay := range replicas.Stay {
		fmt.Fprintf(w, "%s\tits REPLICA STAYS here: %s\n", stay.VM, stay.Reason)
	}
}

// movedText describes the state of a drained guest on its new node, whose name is "" if it is not known.
func movedText(state, node string, isRebooted bool) string {
	node = cmp.Or(node, "another node")
	switch state {
	case "":
		return ifElse(isRebooted, "was stopped here, and boots on ", "continues on ") + node
	case api.MovedStopped:
		return "is stopped and belongs to " + node
	}
	return "is " + state + " on " + node
}

// ownersOf returns the new owners of the guests that have left a node, as far as the agent reports them.
func ownersOf(c *cli.Context, moved []string, from string) map[string]string {
	if len(moved) == 0 {
		return nil
	}
	ctx, cancel := context.WithTimeout(c.Context, pollTimeout)
	defer cancel()
	guests, _ := agentClient(c).VMs(ctx) // the drain has succeeded either way
	owners := map[string]string{}
	for _, v := range guests {
		if v.Owner != from {
			owners[v.Name] = v.Owner
		}
	}
	return owners
}

// onlyOtherNode returns the name of the other node of a cluster of two, and otherwise "".
func onlyOtherNode(c *cli.Context) string {
	if others := otherNodes(c); len(others) == 1 {
		return others[0]
	}
	return ""
}

func nodeShutdown(c *cli.Context) error {
	if _, err := exactArgs(c); err != nil {
		return err
	}
	destination := onlyOtherNode(c) // after the drain, no agent is left to ask
	done := showDrainProgress(c)
	report, err := agentClient(c).Shutdown(c.Context)
	done()
	if err != nil {
		return err
	}
	printWarnings(c, report.Warnings...)
	err = printResult(c, report, func(w *tabwriter.Writer) {
		fmt.Fprintf(w, "node %s is shut down; its agent stops\n", report.Node)
		for _, name := range report.Moved {
			fmt.Fprintf(w, "%s\t%s\n", name, movedText(report.MovedStates[name], destination, slices.Contains(report.Rebooted, name)))
		}
		for _, stop := range report.Stopped {
			fmt.Fprintf(w, "%s\twas stopped: %s\n", stop.VM, stop.Reason)
		}
		for _, stay := range report.Stay {
			fmt.Fprintf(w, "%s\tSTAYS: %s\n", stay.VM, stay.Reason)
		}
		printDrainedReplicas(w, report.Replicas)
	})
	if err == nil && len(report.Stay) > 0 {
		return api.Errorf(api.Failed, "node shutdown: %s could not be stopped on %s", pluralize(len(report.Stay), "guest"), report.Node).
			WithHint("See `vmctl events`. These guests are killed when the host is switched off.")
	}
	return err
}

// drainPollInterval is how often the agent is polled for the progress of a drain.
const drainPollInterval = 300 * time.Millisecond

// showDrainProgress prints the progress of a node drain until done is called. On a terminal it
// updates one line; otherwise it prints a line for each migration phase of each guest. With JSON
// output it prints nothing.
func showDrainProgress(c *cli.Context) (done func()) {
	if isJSONOutput(c) {
		return func() {}
	}
	agent, line := agentClient(c), newProgressLine(c)
	lastPhase := map[string]string{}
	stop := task.Start(c.Context, func(ctx context.Context) {
		task.Every(ctx, drainPollInterval, func() {
			drain, err := agent.DrainProgress(ctx)
			if err != nil || drain.Guests == 0 {
				return
			}
			line.Set(drainProgressText(drain))
			for _, m := range drain.Moving {
				if line == nil && lastPhase[m.VM] != m.Phase {
					lastPhase[m.VM] = m.Phase
					fmt.Fprintf(c.App.ErrWriter, "%s: %s (%d of %s done)\n", m.VM, m.Phase, drain.Done, pluralize(drain.Guests, "guest"))
				}
			}
		})
	})
	return func() {
		stop()
		agent.Close()
		line.Clear()
	}
}

func drainProgressText(e api.DrainProgress) string {
	text := fmt.Sprintf("%d of %s done", e.Done, pluralize(e.Guests, "guest"))
	if e.Done == e.Guests {
		return text + "; they are starting on their new hosts"
	}
	var moving []string
	for _, m := range e.Moving {
		moving = append(moving, migrationProgress(m))
	}
	return strings.Join(append([]string{text}, moving...), "; ")
}
