package guest

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"syscall"
	"time"

	"vmctl/ha"
	"vmctl/ha/scheduler"
	"vmctl/node/events"
	"vmctl/node/lease"
	"vmctl/node/operation"
	"vmctl/node/records"
	"vmctl/node/replication"
	"vmctl/node/run"
	"vmctl/node/state"
	"vmctl/vm"
	"vmctl/vm/wait"
)

// alarmStart is raised while a guest should run but fails to start.
const alarmStart = "guest-failed"

// Starter gets a guest's QEMU running on its owner: it adopts, resumes or boots the guest.
type Starter struct {
	guest         *state.Guest
	lease         leaseClient
	gate          *SiteGate
	images        *Images
	failover      *diskFailover
	sharedStorage *sharedStorage
	restorer      *SnapshotRestorer
	adopter       *adopter
	primary       *replication.Primary
	secondary     *replication.Secondary
	runner        *run.Runner
	core          *lease.Driver
	peers         nodeInfos
	planner       StartPlannerEventSink
	agent         Agent
	journal       *events.Journal
	alarms        *events.Alarms

	// Only the guest's goroutine uses these fields.
	attempt           *scheduler.AttemptGuestStart // the current or last start attempt
	fastFailoverEpoch uint64                       // the epoch of the last fast failover to this node
	oldCopyEndsAt     time.Time                    // when the lease of the copy that it replaced has expired
	retriedAt         time.Time                    // when a failure outside a start attempt was last retried

	bootedAt atomic.Pointer[time.Time] // nil until this agent boots the guest
}

// bringUp waits until the guest should and may run, then adopts, resumes or boots it.
func (sta *Starter) bringUp(ctx context.Context) (*state.Machine, error) {
	sta.attempt = nil
	if !sta.secondary.Standby.Exists() { // a standby is started only after any previous agent's QEMU is gone, so there is nothing to adopt
		if m, err := sta.adopter.adopt(ctx); m != nil || err != nil {
			return m, err
		}
	}
	sta.primary.RecordUnobservedQEMUExit()
	sta.primary.SaveTPMAfterUnobservedExit(ctx)
	if err := sta.restorer.finishInterrupted(ctx); err != nil { // the next start retries
		sta.guest.Log.Error("cannot finish a restore that was interrupted", "error", err)
	}
	sta.adopter.markProbed()
	sta.sharedStorage.awaitLeaseForSharedLeftovers(ctx)
	sta.primary.Relocator.RemoveLeftoverFiles()
	for {
		failover, err := sta.waitForStartPermission(ctx)
		if err != nil {
			return nil, err
		}
		if sta.attempt != nil {
			if err := sta.gate.passGate(ctx); err != nil {
				return nil, err
			}
		}
		if failover != nil && sta.attempt == nil {
			err = dropCancelledReboot(sta.guest)
			if err != nil {
				return nil, err
			}
		}
		if failover != nil {
			sta.noteFastFailover(*failover)
			if m, err := sta.secondary.Promote(ctx, *failover, sta.resumeMode()); m != nil || err != nil {
				if m != nil && m.RunStateAfterHold != "" {
					sta.primary.HoldArrival(ctx, m)
				}
				return m, err
			}
		}
		if sta.attempt != nil {
			sta.secondary.Standby.Stop("the guest is booted")
			return sta.boot(ctx)
		}
	}
}

// resumeMode returns how the current start attempt continues the guest after a failover.
func (sta *Starter) resumeMode() replication.PromotionStartMode {
	switch {
	case sta.attempt == nil:
		return replication.StayStopped
	case sta.attempt.Method == scheduler.Resume:
		return replication.ResumeFromCheckpoint
	}
	return replication.BootFromDisks
}

// waitForStartPermission waits until the guest has a lease, any start delay has ended, and the
// start planner permits a start, which it stores in g.attempt. It returns the pending failover, if
// any. A guest that fails over but should stay stopped needs no permission from the planner,
// because only its replica's disks are promoted.
func (sta *Starter) waitForStartPermission(ctx context.Context) (failover *ha.TakeOver, err error) {
	g := sta.guest
	for {
		st, changed := g.Watch()
		if failover = st.PendingFailover(); failover != nil && failover.Epoch != st.Epoch() {
			failover = nil
		}
		if st.PendingGuardArmRequestID() != 0 { // the guard is asked to enforce the lease; a stopped guest has no guard, so confirm at once
			g.ClearGuardArmRequest(st.PendingGuardArmRequestID())
			sta.core.Submit(ha.GuardEnforcesLease{Guest: ha.GuestID(g.ID), EnforcementRequestID: st.PendingGuardArmRequestID()})
		}
		if failover != nil {
			if st.Record().Migration != nil {
				sta.failover.resetBounces()
			}
			if err := sta.storeDesiredState(*failover); err != nil {
				return nil, err
			}
			sta.secondary.Shared.PrefetchRelease(ctx, failover.Epoch)
		}
		delay := time.Until(st.NoStartBefore())
		switch {
		case !hasLease(g) || delay > 0 || sta.agent.IsNodeShuttingDown() || st.MigratingOffline():
		case failover != nil && !st.ShouldRun():
			return failover, nil
		case st.ShouldRun() && st.PermittedStartAttempt() != nil && sta.beginStart(st.PermittedStartAttempt()):
			return failover, nil
		}
		if delay <= 0 {
			delay = time.Second // poll: lease expiry does not signal a change
		}
		timer := time.NewTimer(delay)
		if st.IsStoppedAndIdle() && !sta.restorer.isRetaining() {
			timer.Stop() // only a state change can start the guest
		}
		select {
		case <-changed:
		case <-timer.C:
			sta.restorer.cleanUpIfExpired()
		case <-ctx.Done():
			timer.Stop()
			return nil, context.Cause(ctx)
		}
		timer.Stop()
	}
}

// beginStart uses the start planner's permission, plan, to begin a start attempt. It reports
// whether the attempt has begun.
func (sta *Starter) beginStart(plan *scheduler.AttemptGuestStart) (begun bool) {
	if begun = sta.guest.BeginStart(plan); begun {
		sta.attempt = plan
	}
	return begun
}

// storeDesiredState copies failover.Run, which says whether the guest should run, into the guest
// record. The write also stamps the record with the new ownership epoch. The record then wins over
// any that the former owner still writes, unaware of the failover.
func (sta *Starter) storeDesiredState(failover ha.TakeOver) error {
	g := sta.guest
	isStamped := func() bool { return g.State().Record().Epoch >= failover.Epoch }
	if isStamped() {
		return nil
	}

	err := g.UpdateRecordInBatch(func(r *records.Guest) {
		if !isStamped() { // a user's start or stop may have come first
			r.Run = failover.Run
		}
	})
	if err != nil {
		return fmt.Errorf("take ownership of %s: %w", g.Name(), err)
	}
	return nil
}

// boot starts the guest from its disks, or from a pending snapshot restore. A guest whose replica is in sync
// is held until its writes are replicated. Any other replica is durably marked outdated first.
func (sta *Starter) boot(ctx context.Context) (*state.Machine, error) {
	g := sta.guest
	name := g.Name()
	noteAfterShutdown(g, "") // only the guest's last run knew of that request
	if g.State().Record().HoldsAutostart {
		err := g.UpdateRecord(func(r *records.Guest) { r.HoldsAutostart = false })
		if err != nil {
			return nil, fmt.Errorf("enable the autostart of %s: %w", name, err)
		}
	}
	if err := sta.sharedStorage.failOverIfSharedStorageLost(ctx); err != nil {
		return nil, err
	}
	if err := sta.failover.failOverIfDiskUnusable(ctx); err != nil {
		return nil, err
	}
	if err := sta.fitHardwareForBoot(); err != nil {
		return nil, err
	}
	isHeld := sta.primary.PrepareHeldBoot(ctx)
	if !isHeld {
		// Mark the replica outdated even for an unprotected guest. The guest may have been protected
		// until recently, and the partner could take it over until the partner or the third vote has learned of
		// the change. After that, OutdatePeerReplica returns immediately.
		if err := sta.lease.outdateReplica(ctx); err != nil {
			return nil, fmt.Errorf("start %s: %w", name, err)
		}
		if err := sta.sharedStorage.prepareSharedDisks(ctx); err != nil {
			return nil, err
		}
		m, err := sta.restorer.startPending(ctx)
		if m != nil {
			noteBoot(g)
		}
		if m != nil || err != nil {
			return m, err
		}
		if err := sta.fitHardwareForBoot(); err != nil { // a restore brings the snapshot's hardware back
			return nil, err
		}
	}
	st := g.State()
	epoch := st.Epoch()
	if err := g.UpdateLocalState(func(p *records.LocalState) {
		p.Epoch, p.SwitchedOver, p.PostCopy, p.PausedForMirrors = epoch, nil, nil, false
	}); err != nil {
		return nil, err
	}
	if err := clearPaused(g); err != nil {
		return nil, err
	}
	m, err := sta.runner.Boot(ctx, g, epoch, vm.StartOptions{UseReplicaDisks: st.LocalState().Replica, Paused: isHeld})
	if err != nil {
		sta.images.SuspectImages()
		return nil, err
	}
	sta.bootedAt.Store(new(time.Now()))
	// A server with a static address may send nothing, and the switches would keep sending its frames to the former host.
	if isHeld {
		sta.primary.HoldBoot(ctx, m)
	} else if err := m.AnnounceSelf(ctx); err != nil {
		g.Log.Info("cannot announce the guest's location to the network", "error", err)
	}
	noteBoot(g) // last, so that neither a failed start writes the record nor the guest waits for the flush
	sta.journal.Record(events.Info, "guest-started", name, fmt.Sprintf("%s started on this node, epoch %d", name, epoch))
	return m, nil
}

// handleStartError records why the guest is not running. If the planner ordered the failed start,
// the planner schedules the retry. After any other failure, handleStartError delays the next start
// itself.
func (sta *Starter) handleStartError(err error) {
	g := sta.guest
	attempt, name := sta.attempt, g.Name()
	switch {
	case errors.As(err, new(gateError)):
		g.FailAndDelayStart(err.Error(), time.Second)
		sta.planner.Submit(scheduler.GuestExited{ID: ha.GuestID(g.ID)})
		return
	case attempt != nil && errors.Is(err, run.ErrNoLease):
		sta.planner.Submit(scheduler.GuestExited{ID: ha.GuestID(g.ID)})
		return
	case attempt != nil && (errors.Is(err, vm.ErrMissingPrerequisite) || attempt.Method == scheduler.Resume && errors.Is(err, syscall.ENOSPC)):
		// A missing host resource is not the fault of the guest or its checkpoint. Wait for the
		// resource, and do not count the attempt.
		sta.alarms.RaiseOrClear(alarmStart, name, true, err.Error())
		g.FailAndDelayStart(err.Error(), time.Second)
		sta.planner.Submit(scheduler.GuestExited{ID: ha.GuestID(g.ID)})
		return
	case attempt != nil && attempt.Method == scheduler.Resume: // the planner falls back to a boot
		sta.planner.Submit(scheduler.StartFailed{ID: attempt.ID, Method: attempt.Method, Reason: err.Error()})
		return
	}
	if attempt != nil || g.State().FailureReason() != err.Error() { // only the planner's attempts are limited in number
		sta.journal.Record(events.Warning, "start-failed", name, err.Error())
	}
	sta.alarms.RaiseOrClear(alarmStart, name, true, err.Error())
	if attempt == nil {
		g.FailAndDelayStart(err.Error(), 5*time.Second)
		return
	}
	g.MarkFailed(err.Error())
	sta.planner.Submit(scheduler.StartFailed{ID: attempt.ID, Method: attempt.Method, Reason: err.Error()})
}

// paceRetry keeps the retries of a failure outside a start attempt a second apart. The start delay does not, because
// adoption and the record of a failover come before it. A first retry is immediate: a running guest waits for its lease.
func (sta *Starter) paceRetry(ctx context.Context) {
	if sta.attempt != nil {
		return
	}
	wait.Sleep(ctx, time.Until(sta.retriedAt.Add(time.Second)))
	sta.retriedAt = time.Now()
}

// lastStart describes how the running QEMU has come to run.
type lastStart struct {
	attempt       *scheduler.AttemptGuestStart // nil if it was adopted
	oldCopyEndsAt time.Time                    // when the lease of the copy that a fast failover has replaced has expired
}

func (sta *Starter) lastStart() lastStart {
	return lastStart{attempt: sta.attempt, oldCopyEndsAt: sta.oldCopyEndsAt}
}

// HasBootedSince reports whether this agent has booted the guest after the operation began.
func (sta *Starter) HasBootedSince(op operation.Header) bool {
	bootedAt := sta.bootedAt.Load()
	return bootedAt != nil && bootedAt.After(op.Started)
}
