package cli

import (
	"fmt"
	"strings"
	"text/tabwriter"

	"github.com/urfave/cli/v2"

	"vmctl/node/api"
)

func clusterShutdownCommand() *cli.Command {
	return &cli.Command{
		Name: "shutdown", Usage: "shut all guests down with their replicas in sync, and stop all agents",
		Description: "Afterwards, power the hosts off in any order. The guests that were running boot again as soon as\n" +
			"their owner or their partner is back, together with the witness.",
		Flags: []cli.Flag{&cli.DurationFlag{
			Name: "timeout", Usage: "finish within `TIME`, even if that kills guests", DefaultText: "shutdown-timeout, if it is set",
		}},
		Action: clusterShutdown,
	}
}

func clusterShutdown(c *cli.Context) error {
	_, err := exactArgs(c)
	if err != nil {
		return err
	}

	timeout, err := nonNegativeDuration(c, "timeout")
	if err != nil {
		return err
	}

	line := newProgressLine(c)
	line.Set("the guests are shutting down")
	result, err := agentClient(c).ShutDownCluster(c.Context, api.ClusterShutdownOptions{TimeoutSeconds: timeout.Seconds()})
	line.Clear()
	if err != nil {
		return err
	}

	err = printResult(c, result, func(w *tabwriter.Writer) {
		for _, node := range result.Nodes {
			printShutDownNode(w, node)
		}
	})
	if err != nil {
		return err
	}
	return checkShutdownIsComplete(result)
}

func printShutDownNode(w *tabwriter.Writer, node api.ShutDownNode) {
	if node.Problem != "" {
		fmt.Fprintf(w, "node %s was NOT shut down: %s\n", node.Node, node.Problem)
		return
	}

	fmt.Fprintf(w, "node %s is shut down\n", node.Node)
	for _, g := range node.Guests {
		text := ifElse(g.Killed, "was KILLED, because it did not shut down in time", "is off")
		switch {
		case g.Problem != "" && g.Killed:
			text += "; " + g.Problem
		case g.Problem != "":
			text = g.Problem
		case g.Replica != "":
			text += "; its replica on " + g.Replica + " is in sync"
		}
		fmt.Fprintf(w, "  %s\t%s\n", g.VM, text)
	}
}

func checkShutdownIsComplete(result api.ClusterShutdownResult) error {
	var names []string
	for _, node := range result.Nodes {
		if node.Problem != "" {
			names = append(names, "node "+node.Node)
		}
		for _, g := range node.Guests {
			if g.Problem != "" {
				names = append(names, g.VM)
			}
		}
	}

	if len(names) == 0 {
		return nil
	}
	return api.Errorf(api.Failed, "cluster shutdown: it is incomplete for %s", strings.Join(names, ", ")).
		WithHint("A guest whose replica is not in sync starts only when its own host is back.")
}
