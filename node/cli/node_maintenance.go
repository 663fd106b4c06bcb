package cli

import (
	"context"
	"fmt"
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
	done := showDrainProgress(c)
	report, err := agentClient(c).Maintenance(c.Context, args[0] == "on")
	done()
	if err != nil {
		return err
	}
	err = printResult(c, report, func(w *tabwriter.Writer) {
		fmt.Fprintf(w, "maintenance on node %s is %s\n", report.Node, args[0])
		for _, name := range report.Moved {
			fmt.Fprintf(w, "%s\t%s\n", name, peerStateText(report.MovedStates[name]))
		}
		for _, stay := range report.Stay {
			fmt.Fprintf(w, "%s\tSTAYS: %s\n", stay.VM, stay.Reason)
		}
		for _, stay := range report.Stopped {
			fmt.Fprintf(w, "%s\tis stopped and stays here: %s\n", stay.VM, stay.Reason)
		}
	})
	if err == nil && len(report.Stay) > 0 {
		verb := ifElse(len(report.Stay) == 1, "stays", "stay")
		return api.Errorf(api.Conflict, "node maintenance on: %s %s on %s", pluralize(len(report.Stay), "guest"), verb, report.Node).
			WithHint("Before you switch %s off, stop these guests. Or fix the reasons in the list and run `vmctl node maintenance on` again.", report.Node)
	}
	return err
}

// peerStateText describes the state of a drained guest on the peer.
func peerStateText(state string) string {
	switch state {
	case "":
		return "continues on the peer"
	case api.MovedStopped:
		return "is stopped and belongs to the peer"
	}
	return "is " + state + " on the peer"
}

func nodeShutdown(c *cli.Context) error {
	if _, err := exactArgs(c); err != nil {
		return err
	}
	done := showDrainProgress(c)
	report, err := agentClient(c).Shutdown(c.Context)
	done()
	if err != nil {
		return err
	}
	err = printResult(c, report, func(w *tabwriter.Writer) {
		fmt.Fprintf(w, "node %s is shut down; its agent stops\n", report.Node)
		for _, name := range report.Moved {
			fmt.Fprintf(w, "%s\t%s\n", name, peerStateText(report.MovedStates[name]))
		}
		for _, stop := range report.Stopped {
			fmt.Fprintf(w, "%s\twas stopped: %s\n", stop.VM, stop.Reason)
		}
		for _, stay := range report.Stay {
			fmt.Fprintf(w, "%s\tSTAYS: %s\n", stay.VM, stay.Reason)
		}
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
			drain, err := agent.Emptying(ctx)
			if err != nil || drain.Guests == 0 { // older agents do not report progress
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
		return text + "; they are starting on the peer"
	}
	var moving []string
	for _, m := range e.Moving {
		moving = append(moving, migrationProgress(m))
	}
	return strings.Join(append([]string{text}, moving...), "; ")
}
