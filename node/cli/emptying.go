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
const emptyingLook = 300 * time.Millisecond

// showDrainProgress prints the progress of a node drain until done is called. On a terminal it
// updates one line; otherwise it prints a line for each migration phase of each guest. With JSON
// output it prints nothing.
func showEmptying(c *cli.Context) (done func()) {
	if AsJSON(c) {
		return func() {}
	}
	agent, line := Client(c), LiveOn(c.App.ErrWriter)
	told := map[string]string{}
	stop := task.Start(c.Context, func(ctx context.Context) {
		task.Every(ctx, emptyingLook, func() {
			now, err := agent.Emptying(ctx)
			if err != nil || now.Guests == 0 { // older agents do not report progress
				return
			}
			line.Say(emptyingText(now))
			for _, m := range now.Moving {
				if line == nil && told[m.VM] != m.Phase {
					told[m.VM] = m.Phase
					fmt.Fprintf(c.App.ErrWriter, "%s: %s (%d of %s done)\n", m.VM, m.Phase, now.Done, Count(now.Guests, "guest"))
				}
			}
		})
	})
	return func() {
		stop()
		agent.Close()
		line.Say("")
	}
}

func emptyingText(e api.Emptying) string {
	text := fmt.Sprintf("%d of %s done", e.Done, Count(e.Guests, "guest"))
	if e.Done == e.Guests {
		return text + "; they are starting on the peer"
	}
	var moving []string
	for _, m := range e.Moving {
		moving = append(moving, migrationProgress(m))
	}
	return strings.Join(append([]string{text}, moving...), "; ")
}
