package cli

import (
	"fmt"
	"slices"
	"strings"
	"text/tabwriter"
	"time"

	"github.com/urfave/cli/v2"

	"vmctl/node/api"
)

func statusCommand() *cli.Command {
	return &cli.Command{
		Name:  "status",
		Usage: "show an overview of protection, nodes, alarms and guests",
		Description: "The first line shows whether the guests with a protection level, running or stopped, would survive\n" +
			"every single failure that 'vmctl ha what-if' knows. Without --check, the exit code does not\n" +
			"reflect this. Scripts can also read the `protected` field of --output json.",
		Flags: []cli.Flag{
			&cli.BoolFlag{Name: "all-remotes", Usage: "print one line for each remote, worst first", DisableDefaultText: true},
			&cli.BoolFlag{Name: "check", Usage: "fail if a site is unreachable or not protected", DisableDefaultText: true},
			&cli.StringFlag{Name: "metrics-file", Usage: "with --all-remotes: also write Prometheus metrics to `FILE`"},
			&cli.DurationFlag{Name: "timeout", Value: 4 * time.Second, Usage: "with --all-remotes: wait at most `TIME` for the sites"},
		},
		Action: func(c *cli.Context) error {
			if _, err := exactArgs(c); err != nil {
				return err
			}
			if c.Bool("all-remotes") {
				return statusOfAllRemotes(c)
			}
			if c.IsSet("metrics-file") {
				return usageErrorf(c, "--metrics-file needs --all-remotes")
			}
			status, err := agentClient(c).Status(c.Context)
			if err != nil {
				return err
			}
			err = printResult(c, status, func(w *tabwriter.Writer) { printStatus(w, status) })
			if err == nil && c.Bool("check") && !status.Protected {
				return api.Errorf(api.Failed, "the site is not protected: %s", status.Summary)
			}
			return err
		},
	}
}

func printStatus(w *tabwriter.Writer, s api.Status) {
	fmt.Fprintf(w, "%s %s\n\n", ifElse(s.Protected, "PROTECTED:", "NOT PROTECTED:"), s.Summary)
	var promotions []api.ManualFailoverAdvice
	for _, v := range s.VMs {
		if v.Promote != nil {
			promotions = append(promotions, *v.Promote)
		}
	}
	printPromotionAdvice(w, promotions...)
	fmt.Fprintf(w, "node\t%s\t%s%s, QEMU %s, %s\n",
		s.Node.Name, ifElse(s.Node.Maintenance, "in maintenance, ", ""), s.Node.Accel, s.Node.QEMU, pluralize(s.Node.Guests, "guest"))
	if s.Cluster != nil {
		for _, m := range s.Cluster.Members {
			if m.Name != s.Cluster.Self {
				fmt.Fprintf(w, "peer\t%s\t%s, %s\n", m.Name, peerText(m), lastSeenText(m.SeenAgo))
			}
		}
		if x := s.Cluster.Witness; x != nil {
			fmt.Fprintf(w, "witness\t%s\t%s, %s\n", x.Addr, ifElse(x.Reachable, "reachable", "NOT REACHABLE"), lastSeenText(x.SeenAgo))
		}
	}
	for _, text := range cpuOvercommitWarnings(s.Cluster) {
		fmt.Fprintf(w, "CPUs\t\t%s\n", text)
	}
	for _, t := range s.Node.Notify {
		if t.Waiting > 0 || t.Lost > 0 || t.Failing != nil {
			fmt.Fprintf(w, "notifies\t%s\n", notifyText(t))
		}
	}
	for _, alarm := range s.Node.Alarms {
		fmt.Fprintf(w, "alarm\t%s\t%s\n", alarm.Kind, alarmText(alarm))
	}
	for _, risk := range s.Risks {
		if !strings.Contains(s.Summary, risk.VM+strings.TrimPrefix(risk.Reason, "it")) {
			fmt.Fprintf(w, "at risk\t%s\t%s\n", risk.VM, risk.Reason)
		}
	}
	for _, v := range s.VMs {
		if v.Run && v.Reason != "" && !isReasonShown(s, v.Reason) {
			fmt.Fprintf(w, "guest\t%s\t%s\n", v.Name, v.Reason)
		}
		if v.Protection.Strain != "" {
			fmt.Fprintf(w, "guest\t%s\t%s\n", v.Name, v.Protection.Strain)
		}
	}
	for _, v := range s.VMs {
		for _, k := range v.Kept {
			fmt.Fprintf(w, "diverged\t%s\t%s\n", v.Name, divergedDisksText(k))
		}
	}
	if len(s.VMs) > 0 {
		fmt.Fprintln(w)
		printVMTable(w, s.VMs)
	}
	if len(s.DR) > 0 {
		fmt.Fprintln(w)
		printCopies(w, s.DR)
	}
}

// isReasonShown reports whether the summary line, a risk or an alarm already contains reason.
func isReasonShown(s api.Status, reason string) bool {
	return strings.Contains(s.Summary, reason) || slices.ContainsFunc(s.Node.Alarms, func(a api.Alarm) bool { return strings.Contains(a.Text, reason) }) ||
		slices.ContainsFunc(s.Risks, func(r api.FailoverPrediction) bool { return strings.Contains(r.Reason, reason) })
}

// alarmText returns an alarm's text, prefixed with the guest's name unless the text already
// contains the name.
func alarmText(a api.Alarm) string {
	if a.VM == "" || slices.Contains(strings.FieldsFunc(a.Text, func(r rune) bool { return strings.ContainsRune(" ,:;", r) }), a.VM) {
		return a.Text
	}
	return a.VM + ": " + a.Text
}

// peerText formats whether the peer is reachable, and whether it is in maintenance or was shut
// down.
func peerText(m api.Member) string {
	switch m.State {
	case api.MemberMaintenance:
		return "in maintenance, " + ifElse(m.Reachable, "reachable", "not reachable")
	case api.MemberDown:
		return "shut down on purpose"
	}
	return ifElse(m.Reachable, "reachable", "NOT REACHABLE")
}
