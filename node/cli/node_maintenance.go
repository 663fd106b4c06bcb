package cli

import (
	"fmt"
	"text/tabwriter"

	"github.com/urfave/cli/v2"

	"vmctl/node/api"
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
		return api.Errorf(api.Conflict, "node maintenance on: %s %s on %s", pluralize(len(report.Stay), "guest"), ifElse(len(report.Stay) == 1, "stays", "stay"), report.Node).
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

func nodeNotifyTest(c *cli.Context) error {
	if _, err := exactArgs(c); err != nil {
		return err
	}
	tests, err := agentClient(c).NotifyTest(c.Context)
	if err != nil {
		return err
	}
	err = printResult(c, tests, func(w *tabwriter.Writer) {
		fmt.Fprintln(w, "TARGET\tRESULT\tTOOK")
		for _, t := range tests {
			fmt.Fprintf(w, "%s\t%s\t%.0f ms\n", t.Target, ifElse(t.OK, "delivered", "FAILED: "+t.Error), t.Millis)
		}
	})
	if err != nil {
		return err
	}
	failed := 0
	for _, t := range tests {
		if !t.OK {
			failed++
		}
	}
	if failed > 0 {
		return api.Errorf(api.Failed, "node notify-test: %d of %s failed", failed, pluralize(len(tests), "target")).
			WithHint("The list shows each reason. Change the targets under `notify` in the config file.")
	}
	return nil
}
