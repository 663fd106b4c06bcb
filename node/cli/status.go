package cli

import (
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
			"reflect this. Scripts can also read the `protected` field of --output json.\n\n" +
			"An unreachable host follows, with what is down and what happens next, and then the alarms of all hosts.\n" +
			"A status that would not fit a screen counts the guests, and has one line for each kind of problem.",
		Flags: []cli.Flag{
			&cli.BoolFlag{Name: "all", Usage: "list every guest, alarm and risk", DisableDefaultText: true},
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
			show := printStatus
			if c.Bool("all") {
				show = printFullStatus
			}
			err = printResult(c, status, func(w *tabwriter.Writer) { show(w, status) })
			if err == nil && c.Bool("check") && !status.Protected {
				return api.Errorf(api.Failed, "the site is not protected: %s", status.Summary)
			}
			return err
		},
	}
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
