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

// emptyingLook is how often the agent is asked how far it is.
const emptyingLook = 300 * time.Millisecond

// showEmptying says how far a node is that is emptied of its guests, until done is called: in
// one live line on a terminal, else a line for each step of each guest. Programs that read
// JSON get the outcome only.
func showEmptying(c *cli.Context) (done func()) {
	if AsJSON(c) {
		return func() {}
	}
	agent, line := Client(c), LiveOn(c.App.ErrWriter)
	told := map[string]string{}
	stop := task.Start(c.Context, func(ctx context.Context) {
		task.Every(ctx, emptyingLook, func() {
			now, err := agent.Emptying(ctx)
			if err != nil || now.Guests == 0 { // an agent that is older does not say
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
