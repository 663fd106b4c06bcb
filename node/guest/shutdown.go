package guest

import (
	"context"
	"fmt"
	"sync/atomic"
	"time"

	"vmctl/ha"
	"vmctl/node/events"
	"vmctl/node/model"
	"vmctl/node/records"
	"vmctl/node/state"
	"vmctl/vm/qga"
	"vmctl/vm/wait"
)

// shutdownRetryDelay is the time between two requests to a guest agent that is absent or refuses.
const shutdownRetryDelay = 5 * time.Second

// Power stores whether a guest should run, and shuts it down.
type Power struct {
	guest    *state.Guest
	lease    leaseClient
	primary  checkpointDropper
	alarms   *events.Alarms
	lifetime agentLifetime

	isStopAbandoned atomic.Bool // a stop has failed, and a stopWithdrawer has not seen that yet
}

// checkpointDropper is what Power needs of *replication.Primary.
type checkpointDropper interface {
	DropStoppedCheckpoint(ctx context.Context) error
}

// keepAskingForShutdown repeats the request until the guest agent accepts it. The guest may be booting, or frozen for a snapshot.
func (pw *Power) keepAskingForShutdown(ctx context.Context, m *state.Machine) {
	for ctx.Err() == nil {
		err := m.GuestClockSyncer.WithExclusiveGuestAgent(ctx, pw.askForShutdown)
		if err == nil {
			return
		}

		pw.guest.Log.Debug("the guest agent does not shut the guest down", "reason", err)
		wait.Sleep(ctx, shutdownRetryDelay)
	}
}

func (pw *Power) askForShutdown(ctx context.Context) error {
	agent, err := qga.Dial(ctx, pw.guest.Layout.GuestAgentSocket())
	if err != nil {
		return err
	}
	defer agent.Close()

	return agent.Shutdown(ctx)
}

// stopConfirmTimeout is how long a stop waits for the partner or the third vote to acknowledge it.
const stopConfirmTimeout = 2 * time.Second

// SetShouldRun stores whether the guest should run, both in the guest record and in the lease core,
// which propagates the setting to the partner and the third vote.
func (pw *Power) SetShouldRun(ctx context.Context, shouldRun bool) error {
	if !shouldRun {
		_, err := pw.OrderStop(ctx)
		return err
	}

	if pw.IsAskedToStop() {
		noteAfterShutdown(pw.guest, records.StartsAgain)
	}
	pw.dropCheckpointBeforeStart(ctx)
	return pw.storeDesiredState(ctx, true)
}

// OrderStop is SetShouldRun for a stop, and warns if a failover may undo it.
func (pw *Power) OrderStop(ctx context.Context) (warnings []string, _ error) {
	g := pw.guest
	before := g.State()
	err := pw.storeDesiredState(ctx, false)
	if err != nil {
		return nil, err
	}
	pw.clearStartAlarm() // a stopped guest is not expected to start
	if !before.Record().Run {
		return pw.EarlierStopWarnings(), nil
	}

	// Until the partner or the third vote knows of the stop, a failover would restart the guest. The stop
	// remains in effect even if neither answers.
	ctx, cancel := context.WithTimeout(ctx, stopConfirmTimeout)
	defer cancel()
	if g.Await(ctx, func(s *state.State) bool { return s.AckedLeaseChangeCount() != before.AckedLeaseChangeCount() }) == nil {
		return nil, nil
	}

	now := g.State()
	g.Log.Warn("neither the partner nor the witness has confirmed that the guest must stay stopped", "partner", now.Partner())
	if now.IsReplicaOutdatedConfirmed() {
		return nil, nil
	}
	return pw.failoverWarning(), nil
}

// EarlierStopWarnings repeats the warning of OrderStop for as long as a failover may undo that stop.
func (pw *Power) EarlierStopWarnings() []string {
	if !pw.guest.IsOwner() || !mayFailOver(pw.guest, pw.lease) {
		return nil
	}
	return pw.failoverWarning()
}

// RefuseIfStopMayBeUndone fails if a failover may still start the guest, after a short wait for the other voters.
func (pw *Power) RefuseIfStopMayBeUndone(ctx context.Context, attempt string) error {
	g := pw.guest
	waiting, cancel := context.WithTimeout(ctx, stopConfirmTimeout)
	defer cancel()
	for g.IsOwner() && mayFailOver(g, pw.lease) {
		if !wait.Sleep(waiting, recoveryInterval) {
			return model.Errorf(model.Unreachable, "%s %s: %s that it must stay stopped, so a failover may start it again",
				attempt, g.Name(), nobodyConfirms(g)).WithHint("Wait for that node, or give --force. The guest may then continue to run there.")
		}
	}
	return nil
}

func (pw *Power) failoverWarning() []string {
	g := pw.guest
	return []string{fmt.Sprintf("%s that %s must stay stopped, so a failover may start it again; see `vmctl status` on node %s",
		nobodyConfirms(g), g.Name(), g.State().Partner())}
}

func (pw *Power) storeDesiredState(ctx context.Context, shouldRun bool) error {
	ctx, cancel := context.WithTimeout(ctx, 10*time.Second)
	defer cancel()
	err := pw.lease.RequestFromLeaseCore(ctx, func(id uint64, guest ha.GuestID) ha.Event { return ha.SetRun{ID: id, Guest: guest, Run: shouldRun} })
	if err != nil {
		return err
	}
	return pw.guest.UpdateRecord(func(r *records.Guest) {
		r.Run = shouldRun
		if !shouldRun {
			r.BootMTUs = nil
		}
	})
}

// dropCheckpointBeforeStart makes sure that a failover of a stopped guest's start boots it. From the moment at which the
// guest should run until its boot marks the replica outdated, the partner could resume the checkpoint of its last run.
func (pw *Power) dropCheckpointBeforeStart(ctx context.Context) {
	now := pw.guest.State()
	if now.IsRunning() || now.ShouldRun() || !now.Record().Spec.Protection.ResumesOnFailover() || !pw.lease.isReplicaEligible(ctx) {
		return
	}
	if err := pw.primary.DropStoppedCheckpoint(ctx); err != nil { // a partner that cannot open its replica cannot resume it either
		pw.guest.Log.Warn("cannot invalidate the checkpoint of the guest's last run", "partner", now.Partner(), "error", err)
	}
}

// clearStartAlarm clears alarmStart and alarmCrashLoop, unless the agent is stopping. The next agent then inherits
// them.
func (pw *Power) clearStartAlarm() {
	if !pw.lifetime.IsAgentStopping() {
		pw.alarms.RaiseOrClear(alarmStart, pw.guest.Name(), false, "")
		pw.alarms.RaiseOrClear(alarmCrashLoop, pw.guest.Name(), false, "")
	}
}
