package guest

import (
	"context"
	"time"

	"vmctl/node/lease"
	"vmctl/node/model"
	"vmctl/node/records"
	"vmctl/node/run"
	"vmctl/node/state"
	"vmctl/vm"
	"vmctl/vm/guard"
	"vmctl/vm/specs"
)

// StateQueryTimeout limits a query of a guest's run state. A frozen QEMU never responds.
const StateQueryTimeout = time.Second

// GuardClient queries the guard of a guest.
type GuardClient interface {
	QEMUPID() int
	Status(ctx context.Context) (guard.Status, error)
}

// IsFrozen reports whether the guard has frozen the guest, because its lease has expired.
func (g *Guest) IsFrozen(ctx context.Context) bool {
	m := g.State().Machine()
	return m != nil && isFrozenByGuard(ctx, m.Guard())
}

// WhyFrozen explains a guest for which IsFrozen is true.
func (g *Guest) WhyFrozen() string {
	return "its lease has ended: " + nobodyConfirms(g.Guest) + " that this node may run it"
}

func nobodyConfirms(g *state.Guest) string {
	return "neither " + g.DescribePartner() + " nor the third vote confirms"
}

// isFrozenByGuard reports whether the guard has frozen its guest.
func isFrozenByGuard(ctx context.Context, client GuardClient) bool {
	ctx, cancel := context.WithTimeout(ctx, StateQueryTimeout)
	defer cancel()
	status, err := client.Status(ctx)
	return err == nil && status.Frozen
}

// RunStater is the part of a running QEMU that reports the guest's run state.
type RunStater interface {
	RunState(ctx context.Context) (vm.RunState, error)
	WithRunStateLock(ctx context.Context, f func(context.Context) error) error
}

// EffectiveRunState returns the run state as users see it: a guest that is paused only for a
// checkpoint counts as running. The returned state may be valid even with an error.
func EffectiveRunState(ctx context.Context, m RunStater) (runState vm.RunState, err error) {
	if runState, err = m.RunState(ctx); err != nil || runState != vm.StatePaused {
		return runState, err
	}
	err = m.WithRunStateLock(ctx, func(ctx context.Context) error {
		now, err := m.RunState(ctx)
		if err == nil {
			runState = now
		}
		return err
	})
	return runState, err
}

// RebootsOnSwitchover reports whether a switchover would lose the running guest's memory, because
// only its disks are replicated.
func (g *Guest) RebootsOnSwitchover() bool {
	now := g.State()
	return now.IsRunning() && now.Record().Spec.Protection.Level == specs.ProtectRestart
}

// IsPausedByUser reports whether the user has paused the guest.
func (g *Guest) IsPausedByUser() bool {
	paused := g.State().Record().Paused
	return paused != nil && *paused
}

// IsReplicaInSync reports whether the guest is running with a replica that is in sync. It works on
// any node.
func (g *Guest) IsReplicaInSync(ctx context.Context) bool {
	st := g.State()
	if owned := st.IsOwner(); owned || st.Record().Spec.Protection.Level == specs.ProtectNone {
		return owned && st.ReplicationPhase() == state.Synced
	}
	if p := st.Record().Placement; st.IsUnseated() { // only the guest's pair knows more
		return p != nil && p.Settled
	}
	status, err := g.host.Core.GuestStatus(ctx, g.ID)
	if err != nil || len(status.Guests) == 0 {
		return false
	}
	return status.Guests[0].ReplicaResumable && !status.Guests[0].Outdated && lease.IsVoterReachable(status, status.PeerLastSeen)
}

// KillIfStopping kills a guest that is being shut down and reports whether it did. It does not take
// the step lock, because the stop command holds that lock while it waits for the shutdown.
func KillIfStopping(ctx context.Context, g *Guest) bool {
	st := g.State()
	return st.IsRunning() && (!st.ShouldRun() || st.InPlannedStop()) && st.Machine().Kill(ctx) == nil
}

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
	if err := g.Primary.EndInterruptedHold(ctx, m); err != nil {
		return err
	}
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

// StartTimeout is how long a start may take.
const StartTimeout = time.Minute

// WaitForExitHandling waits until the agent has handled a recent exit of the guest's QEMU, which
// includes deciding whether to restart the guest.
func (g *Guest) WaitForExitHandling(ctx context.Context) error {
	return g.Await(ctx, func(s *state.State) bool { return !s.HandlingExit() })
}

// WaitForStart waits for a start in progress to finish, because a stop request does not cancel such
// a start. It returns the running machine, or nil if the guest is neither running nor starting.
func (g *Guest) WaitForStart(ctx context.Context) (m *state.Machine, err error) {
	timeoutCtx, cancel := context.WithTimeout(ctx, StartTimeout)
	defer cancel()
	err = g.Await(timeoutCtx, func(s *state.State) bool { m = s.Machine(); return m != nil || !s.MayBeStarting() })
	if err != nil && ctx.Err() == nil {
		return nil, model.Errorf(model.Failed, "%s is still starting after %v", g.Name(), StartTimeout).WithHint("Try again.")
	}
	return m, err
}
