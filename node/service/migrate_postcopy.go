package service

import (
	"context"
	"fmt"
	"time"

	"vmctl/migrate"
	"vmctl/node/api"
	"vmctl/node/guest"
	"vmctl/node/records"
	"vmctl/node/replication"
	"vmctl/node/state"
	"vmctl/node/task"
	"vmctl/vm"
)

// runPostCopy performs a post-copy migration. The destination receives the disks, resumes the guest
// at once and fetches its memory from this node. The guest depends on this node until all memory
// has arrived.
func (j *migrationJob) runPostCopy(ctx context.Context, options api.MigrationOptions) error {
	j.enterPhase(migrate.Reservation)
	if err := j.reserveDisks(ctx, options.Protect); err != nil {
		return err
	}
	if err := j.confirmCapacity(ctx, options.Force); err != nil {
		return j.abort(err)
	}
	if err := j.copyDisks(ctx, time.Duration(options.TimeoutSeconds*float64(time.Second))); err != nil {
		return j.abort(err)
	}
	detachedCtx, bytesBefore := context.WithoutCancel(ctx), j.guest.Secondary.PostCopy().ServedBytes()
	runs := make(chan error, 1)
	var pausedAt, resumedAt time.Time // resumedAt is written before the send on runs
	err := j.guest.SwitchOverPostCopy(ctx, func(phase migrate.Phase) {
		j.enterPhase(phase)
		switch phase {
		case migrate.StopAndCopy:
			pausedAt = time.Now()
		case migrate.Activation: // do not wait for the local QEMU to exit
			go func() {
				err := j.awaitRunning(detachedCtx)
				resumedAt = time.Now()
				runs <- err
			}()
		}
	})
	switch {
	case j.timeline.Phase() == migrate.Activation:
	case j.guest.IsOwner(), j.guest.State().Removed:
		return j.abort(err)
	default: // ownership moved, but was not confirmed in time
		runs <- j.awaitRunning(detachedCtx)
	}
	if err != nil {
		j.guest.Log.Warn("the guest was migrated, but the switchover reported an error", "error", err)
	}
	if err := <-runs; err != nil {
		return err
	}
	if !resumedAt.IsZero() && !j.status.Paused {
		j.status.DowntimeSeconds = resumedAt.Sub(pausedAt).Seconds()
	}
	j.enterPhase(migrate.PostCopy)
	return j.awaitMemory(detachedCtx, bytesBefore)
}

// reserveDisks records the migration and enables disk replication, which makes the destination
// reserve space. A guest that has checkpoints keeps them until the switchover.
func (j *migrationJob) reserveDisks(ctx context.Context, keepProtection bool) error {
	g := j.guest
	g.OpLock.Lock()
	defer g.OpLock.Unlock()
	now, full := g.State(), j.migrationSpec()
	if now.Removed {
		return j.errRemoved()
	}
	if now.Record.Move != nil {
		return api.Errorf(api.Conflict, "migrate %s: an earlier migration is being finalized", g.Name()).WithHint("Try again in a moment.")
	}
	if err := refuseIfDisksBusy("migrate", g); err != nil {
		return err
	}
	spec := now.Record.Spec
	finalProtection := spec.Protection
	if keepProtection {
		finalProtection = full.Protection
	}
	if spec.Protection.Level == vm.ProtectNone {
		spec.Protection.Level = vm.ProtectRestart
		spec = spec.Defaults(j.Commands.Host)
	}
	return j.setProtection(ctx, g, func(r *records.Guest) {
		r.Spec, r.Single, r.Move = spec, false, j.record(finalProtection)
	}, spec.Protection.Level)
}

// copyDisks waits until the destination's copy of the disks is in sync.
func (j *migrationJob) copyDisks(ctx context.Context, timeout time.Duration) error {
	if timeout > 0 {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeoutCause(ctx, timeout, fmt.Errorf("its disks were not copied within %v", timeout))
		defer cancel()
	}
	j.enterPhase(migrate.PreCopy)
	peerSeen := time.Now()
	for {
		now := j.guest.State()
		if j.Commands.Core.IsPeerReachable() {
			peerSeen = time.Now()
		}
		if err := j.checkCanContinue(now, peerSeen); err != nil {
			return err
		}
		if now.Phase == state.Synced && now.Protector != nil {
			j.status.Progress, j.status.RemainingSeconds = 1, 0
			return nil
		}
		view := replication.ReplicaStatus(now, true)
		j.status.Progress, j.status.RemainingSeconds = view.Progress, view.RemainingSeconds
		j.progress(j.status)
		if task.Sleep(ctx, migrationProgressInterval); ctx.Err() != nil {
			return context.Cause(ctx)
		}
	}
}

// awaitMemory waits until the destination has all of the guest's memory. bytesBefore is the amount
// served in earlier post-copy migrations.
func (j *migrationJob) awaitMemory(ctx context.Context, bytesBefore int64) error {
	peer := j.Commands.PeerClient()
	defer peer.Close()
	count := func() { j.status.SentBytes = j.guest.Secondary.PostCopy().ServedBytes() - bytesBefore }
	defer count()
	var failingSince, arrivedAt time.Time // when the guest was first seen not running, and complete
	for ; ; task.Sleep(ctx, migrationProgressInterval) {
		v, err := peer.VM(ctx, j.guest.Name())
		runs := err == nil && v.Owner == v.Node && v.PID != 0
		switch {
		case j.guest.State().Removed:
			return j.errRemoved()
		case !runs && failingSince.IsZero(): // a restarted agent may not know the guest yet
			failingSince = time.Now()
		case err != nil && time.Since(failingSince) > guest.StartTimeout:
			return api.Errorf(api.Unreachable, "migrate %s: it runs on node %s, which does not report whether all memory has arrived: %v", j.status.VM, j.status.To, err).
				WithHint("Keep this node up, and see `vmctl vm show %s`.", j.status.VM)
		case err == nil && !runs && time.Since(failingSince) > peerSilenceTimeout:
			return api.Errorf(api.Failed, "migrate %s: it stopped on node %s before all of its memory had arrived", j.status.VM, j.status.To).
				WithHint("See `vmctl events --vm %s`.", j.status.VM)
		case !runs:
		case v.Arriving == nil && !j.guest.Secondary.PostCopy().IsServing():
			return nil
		case v.Arriving == nil && arrivedAt.IsZero():
			arrivedAt = time.Now()
		case v.Arriving == nil && time.Since(arrivedAt) > requestTimeout:
			return api.Errorf(api.Failed, "migrate %s: it runs on node %s, but has not fetched all of its memory from this node", j.status.VM, j.status.To).
				WithHint("See `vmctl events --vm %s`.", j.status.VM)
		case v.Arriving != nil:
			failingSince, arrivedAt = time.Time{}, time.Time{}
			j.status.MemoryProgress = v.Arriving.Progress
			count()
			j.progress(j.status)
		}
	}
}
