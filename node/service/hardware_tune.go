package service

import (
	"context"
	"errors"
	"time"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/task"
	"vmctl/vm/convert"
	"vmctl/vm/qga"
)

// tuneTimeout is long enough for an emulated guest to rebuild its initramfs.
const tuneBound = 30 * time.Minute

// Tune implements api.Fitter.
func (h *Hardware) Tune(ctx context.Context, name string, dry bool) (api.Tuned, error) {
	g, err := h.Commands.Own(name)
	if err != nil {
		return api.Tuned{}, err
	}
	m := g.Now().Machine
	if m == nil {
		return api.Tuned{}, api.Errorf(api.Conflict, "tune %s: it does not run", name).WithHint("Start it with `vmctl vm start %s`.", name)
	}
	ctx, cancel := context.WithTimeout(ctx, tuneBound)
	defer cancel()
	ask := func(do func(*qga.Client) error) error { // connect per call: others need the agent too
		return m.Clock.Lend(ctx, func(ctx context.Context) error {
			agent, err := qga.Dial(ctx, g.Layout.GuestAgent())
			if err != nil {
				return err
			}
			defer agent.Close()
			return do(agent)
		})
	}
	var pid int64
	if m.Clock == nil || ask(func(agent *qga.Client) (err error) { pid, err = agent.Shell(ctx, convert.Script(dry)); return err }) != nil {
		return api.Tuned{}, api.Errorf(api.Unreachable, "tune %s: no agent in the guest runs commands", name)
	}
	for {
		var said []byte
		var ended bool
		err := ask(func(agent *qga.Client) (err error) { said, ended, err = agent.Ended(ctx, pid); return err })
		var refused *qga.Error
		if errors.As(err, &refused) || ctx.Err() != nil || g.Now().Machine != m {
			return api.Tuned{}, api.Errorf(api.Failed, "tune %s: the guest has not said how it went: %v", name, err).WithHint("It does no harm to run the command again.")
		}
		if ended {
			if !dry {
				h.Commands.Journal.Record(events.Info, "guest-tuned", g.Name(), g.Name()+" was tuned")
			}
			return api.Tuned{Steps: convert.Read(string(said))}, nil
		}
		task.Pause(ctx, time.Second)
	}
}
