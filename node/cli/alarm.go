package cli

import (
	"cmp"
	"fmt"
	"text/tabwriter"
	"time"

	"github.com/urfave/cli/v2"

	"vmctl/node/api"
)

func alarmCommand() *cli.Command {
	return commandGroup("alarm", "list the active alarms",
		&cli.Command{Name: "ls", Usage: "list the active alarms of all hosts", Action: alarmList},
	)
}

func alarmList(c *cli.Context) error {
	if _, err := exactArgs(c); err != nil {
		return err
	}
	status, err := agentClient(c).Status(c.Context)
	if err != nil {
		return err
	}

	for _, node := range status.AlarmsUnknown {
		printWarnings(c, unknownAlarmsText(node))
	}

	alarms := append([]api.SiteAlarm{}, status.Alarms...)
	return printResult(c, alarms, func(w *tabwriter.Writer) {
		fmt.Fprintln(w, "NODE\tALARM\tGUEST\tSINCE\tTEXT")
		for _, alarm := range alarms {
			since := alarm.Since.Local().Format(time.DateTime)
			fmt.Fprintf(w, "%s\t%s\t%s\t%s\t%s\n", alarm.Node, alarm.Kind, cmp.Or(alarm.VM, "-"), since, oneLine(alarm.Text))
		}
	})
}

func unknownAlarmsText(node string) string { return "node " + node + " has not reported its alarms" }
