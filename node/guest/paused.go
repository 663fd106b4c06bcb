package guest

import (
	"context"

	"vmctl/node/records"
	"vmctl/node/run"
	"vmctl/node/state"
	"vmctl/vm"
)

// The guest record, not QEMU's run state, says whether the user has paused a guest, because a
// failover may resume a checkpoint from before the pause.

// clearPaused removes the pause request from the guest record.
func (g *Guest) startsRunning() error {
	if g.Now().Record.Paused == nil {
		return nil
	}
	return g.Write(func(r *records.Guest) { r.Paused = nil })
}

// reconcileRunState repairs the run state of an adopted guest. It starts a guest that was left in
// prelaunch. It also drops a pause request that the previous agent stored but never carried out,
// and so never confirmed to the user.
func (g *Guest) foundRunning(ctx context.Context, m *state.Machine) error {
	if does, _ := m.Doing(ctx); does == "prelaunch" { // was waiting for its output gate or userfaultfd
		if err := m.AbandonTracking(ctx); err != nil {
			return err
		}
		if g.Protect.Output.Strict() {
			if err := run.Silence(ctx, g.Guest, m); err != nil {
				return err
			}
		}
		return m.Continue(ctx)
	}
	if paused := g.Now().Record.Paused; paused == nil || !*paused {
		return nil
	}
	if now, err := m.RunState(ctx); err != nil || now != vm.StateRunning {
		return err
	}
	return g.startsRunning()
}
