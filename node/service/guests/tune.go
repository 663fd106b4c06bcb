package guests

import (
	"context"
	"errors"
	"time"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/vm/qga"
	"vmctl/vm/tune"
	"vmctl/vm/wait"
)

// tuneTimeout is long enough for an emulated guest to rebuild its initramfs.
const tuneTimeout = 30 * time.Minute

// Tune adapts an imported Linux guest to QEMU by running a script in it through the guest agent.
// With dryRun it only reports the steps that it would take.
func (e *Editor) Tune(ctx context.Context, guestName string, dryRun bool) (api.GuestTuningResult, error) {
	g, err := e.OwnedGuest(guestName)
	if err != nil {
		return api.GuestTuningResult{}, err
	}
	m := g.State().Machine()
	if m == nil {
		return api.GuestTuningResult{}, api.Errorf(api.Conflict, "tune %s: it does not run", guestName).
			WithHint("Start it with `vmctl vm start %s`.", guestName)
	}
	ctx, cancel := context.WithTimeout(ctx, tuneTimeout)
	defer cancel()
	withAgent := func(do func(*qga.Client) error) error { // connect for each call, because other tasks need the guest agent too
		return m.GuestClockSyncer.WithExclusiveGuestAgent(ctx, func(ctx context.Context) error {
			agent, err := qga.Dial(ctx, g.Layout.GuestAgentSocket())
			if err != nil {
				return err
			}
			defer agent.Close()
			return do(agent)
		})
	}
	var pid int64
	if m.GuestClockSyncer == nil || withAgent(func(agent *qga.Client) (err error) {
		pid, err = agent.StartShell(ctx, tune.Script(dryRun))
		return err
	}) != nil {
		return api.GuestTuningResult{}, api.Errorf(api.Unreachable, "tune %s: the guest has no guest agent that runs commands", guestName)
	}
	for {
		var output []byte
		var exited bool
		err := withAgent(func(agent *qga.Client) (err error) { output, exited, err = agent.ShellStatus(ctx, pid); return err })
		var refused *qga.Error
		if errors.As(err, &refused) || ctx.Err() != nil || g.State().Machine() != m {
			return api.GuestTuningResult{}, api.Errorf(api.Failed, "tune %s: the guest did not report a result: %v", guestName, err).
				WithHint("It does no harm to run the command again.")
		}
		if exited {
			if !dryRun {
				e.Journal.Record(events.Info, "guest-tuned", g.Name(), g.Name()+" was tuned")
			}
			return api.GuestTuningResult{Steps: tune.ParseOutput(string(output))}, nil
		}
		wait.Sleep(ctx, time.Second)
	}
}
