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
func (g *Guest) clearPaused() error {
	if g.State().Record().Paused == nil {
		return nil
	}
	return g.UpdateRecord(func(r *records.Guest) { r.Paused = nil })
}

// reconcileRunState repairs the run state of a guest adopted from a previous agent. It starts a
// guest that was left in QEMU's prelaunch state. If the record says paused but the guest runs, it
// drops the pause request, because the previous agent died before confirming it to the user.
func (g *Guest) reconcileRunState(ctx context.Context, m *state.Machine) error {
	if status, _ := m.QueryStatus(ctx); status == "prelaunch" { // the previous agent started QEMU with stopped CPUs and died before it continued them
		if err := m.CloseUserfaultDevice(ctx); err != nil {
			return err
		}
		if g.Primary.Output.BlocksWhenUnprotected() {
			if err := run.BlockNetworkOutputIfRequired(ctx, g.Guest, m); err != nil {
				return err
			}
		}
		return m.ResumeCPUs(ctx)
	}
	if paused := g.State().Record().Paused; paused == nil || !*paused {
		return nil
	}
	if runState, err := m.RunState(ctx); err != nil || runState != vm.StateRunning {
		return err
	}
	return g.clearPaused()
}
