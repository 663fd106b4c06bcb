package cli

import (
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/urfave/cli/v2"

	"vmctl/node/api"
	"vmctl/node/task"
)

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
