package cli

import (
	"encoding/json"
	"fmt"
	"text/tabwriter"
	"time"

	"github.com/urfave/cli/v2"

	"vmctl/node/api"
)

func eventsCommand() *cli.Command {
	return &cli.Command{
		Name:  "events",
		Usage: "show the event log, oldest first",
		Flags: []cli.Flag{
			&cli.BoolFlag{Name: "follow", Aliases: []string{"f"}, Usage: "keep printing new events until Ctrl-C", DisableDefaultText: true},
			&cli.DurationFlag{Name: "since", Usage: "show only events from the last `TIME`, such as 10m or 24h", DefaultText: "all"},
			&cli.StringFlag{Name: "vm", Usage: "show only events of the guest `NAME`"},
			&cli.StringFlag{Name: "nodes", Usage: "show the events of both nodes merged by time, or only this node's: `both|local`", DefaultText: "both; local with --output json"},
			&cli.BoolFlag{Name: "decisions", Usage: "also show each decision on whether a node may run a guest, as 'vmctl ha why' does", DisableDefaultText: true},
		},
		Description: "With --output json, each line is one JSON object, and decisions are always included.\n" +
			"\n" +
			"Examples:\n" +
			"   vmctl events --since 1h --vm web\n" +
			"   vmctl events --follow --output json",
		Action: func(c *cli.Context) error {
			if _, err := exactArgs(c); err != nil {
				return err
			}
			filter := api.EventFilter{VM: c.String("vm"), Follow: c.Bool("follow")}
			window, err := nonNegativeDuration(c, "since")
			if err != nil {
				return err
			}
			if window > 0 {
				filter.Since = time.Now().Add(-window)
			}
			read := agentClient(c).Events
			switch nodes := c.String("nodes"); {
			case nodes == "both", nodes == "" && !isJSONOutput(c):
				read = eventMerger{Read: read, OnPeerError: func(err error) { fmt.Fprintf(c.App.ErrWriter, "vmctl: showing only this node's events: %v\n", err) }}.Events
			case nodes != "local" && nodes != "here" && nodes != "": // "here" is the former name of "local"
				return usageErrorf(c, "--nodes %s: use both or local", nodes)
			}
			lines := json.NewEncoder(c.App.Writer)
			w := newTable(c.App.Writer)
			err = read(c.Context, filter, func(e api.Event) error {
				if isJSONOutput(c) {
					return lines.Encode(e)
				}
				if e.Kind == "decision" && !c.Bool("decisions") {
					return nil
				}
				printEvent(w, e)
				return w.Flush()
			})
			if c.Context.Err() != nil && filter.Follow {
				return nil
			}
			return err
		},
	}
}

func printEvent(w *tabwriter.Writer, e api.Event) {
	fmt.Fprintf(sanitizeOutput(w), "%s  %-8s %-8s %-18s %-12s %s\n", e.Time.Local().Format("2006-01-02 15:04:05.000"), e.Node, e.Severity, e.Kind, e.VM, e.Message)
}
