package cli

import (
	"encoding/json"
	"fmt"
	"text/tabwriter"

	"github.com/urfave/cli/v2"

	"vmctl/node/api"
	"vmctl/vm/parse"
)

func ftCommand() *cli.Command {
	return commandGroup("ft", "try what it costs that no answer of a guest is ever taken back", &cli.Command{
		Name: "try", Usage: "hold the output of a guest for a while, and measure", ArgsUsage: "VM",
		Description: "The guest runs on, and needs protection resume. Its answers take longer meanwhile. Then it is as before.\n" +
			"Run it while clients use the guest. It uses the guest's --latency and --max-slowdown: see 'vmctl vm set'.\n" +
			"To keep it so: 'vmctl vm set VM --protection ft'.",
		Flags:  []cli.Flag{&cli.StringFlag{Name: "for", Value: "1m", Usage: "measure for `TIME`, from 5s to 1h"}},
		Action: ftTry,
	})
}

func ftTry(c *cli.Context) error {
	args, err := exactArgs(c, "VM")
	if err != nil {
		return err
	}
	duration, err := parse.Duration(c.String("for"))
	if err != nil {
		return usageErrorf(c, "--for: %v", err)
	}
	lines, live := json.NewEncoder(c.App.Writer), isTerminal(c.App.ErrWriter)
	trial, err := agentClient(c).TryHeld(c.Context, args[0], api.HeldOptions{Seconds: duration.Seconds()}, func(t api.HeldTrial) error {
		switch {
		case isJSONOutput(c):
			return lines.Encode(t)
		case live && t.State != api.HeldDone:
			fmt.Fprintf(c.App.ErrWriter, "\r%-70s\r", fmt.Sprintf("%s %s: %.0f %%", t.State, t.VM, 100*t.Progress))
		case live:
			fmt.Fprintf(c.App.ErrWriter, "\r%-70s\r", "")
		}
		return nil
	})
	if err != nil || isJSONOutput(c) {
		return err
	}
	w := tabwriter.NewWriter(c.App.Writer, 0, 4, 2, ' ', 0)
	fmt.Fprintln(w, "\tresume\tft")
	row := func(what, format string, before, with float64) {
		fmt.Fprintf(w, "%s\t"+format+"\t"+format+"\n", what, before, with)
	}
	row("checkpoints a second", "%.1f", trial.Before.Checkpoints, trial.With.Checkpoints)
	row("the guest stands still", "%.1f %%", 100*trial.Before.Stopped, 100*trial.With.Stopped)
	row("to the peer", "%.2f MB/s", float64(trial.Before.BytesSecond)/1e6, float64(trial.With.BytesSecond)/1e6)
	row("processor time of the agent", "%.0f %%", 100*trial.Before.CPU, 100*trial.With.CPU)
	if before, with := trial.Before.Traffic, trial.With.Traffic; before != nil && with != nil {
		row("the guest sends", "%.1f kB/s", before.Sent/1e3, with.Sent/1e3)
		row("the guest receives", "%.1f kB/s", before.Received/1e3, with.Received/1e3)
	}
	if trial.DroppedBytes > 0 {
		row("dropped", "%.1f kB", 0, float64(trial.DroppedBytes)/1e3)
	}
	if trial.Latency.P99MS > 0 {
		fmt.Fprintf(w, "answers take longer by\t0 ms\t%.0f ms (1 of 100: %.0f ms)\n", trial.Latency.MedianMS, trial.Latency.P99MS)
	}
	if err := w.Flush(); err != nil {
		return err
	}
	fmt.Fprintf(c.App.Writer, "\nUse %s: %s.\n", trial.Level, trial.Reason)
	return nil
}
