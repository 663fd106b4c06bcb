package replication

import (
	"context"
	"errors"
	"fmt"
	"time"

	"vmctl/node/events"
	"vmctl/node/records"
	"vmctl/node/replication/checkpoint"
	"vmctl/node/state"
	"vmctl/node/task"
	"vmctl/vm"
	"vmctl/vm/specs"
	"vmctl/vm/wait"
)

// Range of the backoff between attempts to connect to the partner's replica.
const (
	minRetryDelay = 200 * time.Millisecond
	maxRetryDelay = 5 * time.Second
)

// Replicate keeps the running guest's replica in sync at the currently configured protection level,
// until ctx is canceled. When the level changes, or a disk resize or hotplug is requested,
// Replicate closes its checkpoint.Protector and creates a new one. It applies the resize or hotplug
// in between, while the disks have no mirrors and, if that keeps the replica in sync, the guest is held.
func (s *Primary) Replicate(ctx context.Context, m *state.Machine) {
	defer s.Output.bypassWhileNoFlushCompletes(ctx, m)
	defer s.protectorKeeper.CloseProtector() // adopting a QEMU may have created a protector already, so close it even if the loop never runs
	defer s.holdSlot.awaitArrival()
	defer s.holdSlot.endHold(false)
	defer s.host.clearAlarms(s.guest, alarmTracking)
	s.hotplugger.completeHotplug(ctx, m)
	s.Capturer.recoverInterrupted(ctx, m)
	s.Relocator.recoverInterrupted(ctx, m)
	defer task.Start(ctx, func(ctx context.Context) { s.Output.run(ctx, m) })()
	defer task.Start(ctx, func(ctx context.Context) { s.shutdown.finishShutdown(ctx, m) })()
	if !s.holdSlot.IsHoldingGuest() {
		waitAfterResume(ctx, m)
	}
	s.shutdown.reset()
	for ctx.Err() == nil {
		s.shutdown.delayExit(ctx, m)
		s.diskGrower.reconcileDiskSizes(ctx, m)
		level := mirroredLevel(s.guest)
		if s.protectorKeeper.hasWrongMode(level) {
			// The existing disk mirrors do not match the protection level. Either the level changed
			// while this agent adopted the guest, or the previous agent died before it had stopped
			// them. stopMirror logs its own errors.
			_ = s.protectorKeeper.stopMirror(ctx)
			s.protectorKeeper.CloseProtector()
		}
		stop := task.Start(ctx, func(ctx context.Context) {
			if level == specs.ProtectNone {
				s.eligibility.abandonHold(ctx, errors.New("it is not protected any more"))
				storePromotion(s.guest)
				s.runUnprotected(ctx, m)
			} else {
				s.runProtected(ctx, m)
			}
		})
		s.holdSlot.AwaitEndOfHold(ctx, m)
		if s.guest.Await(ctx, func(now *state.State) bool {
			return replicationMode(now.MirroredLevel()) != replicationMode(level) || s.reconfigSlot.isDue(now)
		}) == nil {
			s.reconfigSlot.holdIfPossible(ctx, m)
		}
		stop()
		stopErr := ctx.Err()
		if stopErr == nil {
			s.reconfigSlot.reportStoppingMirrors()
			if stopErr = s.protectorKeeper.stopMirror(ctx); stopErr != nil {
				s.eligibility.abandonHold(ctx, stopErr)
			}
		}
		s.protectorKeeper.CloseProtector()
		s.reconfigSlot.applyPendingReconfig(ctx, stopErr)
	}
}

// replicationMode maps protection levels that differ only in output buffering to the same value.
func replicationMode(level string) string {
	if level == specs.ProtectFT {
		return specs.ProtectResume
	}
	return level
}

// resumeGracePeriod is how long replication waits after a guest has resumed on this node. Copying
// the guest's memory at once would take CPU time from the guest while its clients are waiting.
const resumeGracePeriod = 300 * time.Millisecond

func waitAfterResume(ctx context.Context, m *state.Machine) {
	if m != nil && m.ResumedConnections != nil && !m.StartedByPreviousAgent {
		wait.Sleep(ctx, resumeGracePeriod)
	}
}

func mirroredLevel(g *state.Guest) string {
	now := g.State()
	return now.MirroredLevel()
}

// runUnprotected marks the guest as unreplicated, resumes it if a previous agent left it paused,
// and blocks until ctx is canceled.
func (s *Primary) runUnprotected(ctx context.Context, m *state.Machine) {
	s.guest.MarkUnreplicated()
	if len(s.guest.State().LocalState().Sizes) > 0 && ctx.Err() == nil { // stored disk sizes would tell the next agent that QEMU has disk mirrors
		if err := s.guest.UpdateLocalState(func(p *records.LocalState) { p.Sizes = nil }); err != nil {
			s.guest.Log.Warn("cannot record that the guest has no disk mirrors", "error", err)
		}
	}
	if m.StartedByPreviousAgent {
		if err := m.ResumeIfLeftPausedByAgent(ctx); err != nil {
			s.guest.Log.Warn("cannot resume the guest that this agent adopted", "error", err)
		}
	}
	<-ctx.Done()
}

// runProtected replicates the guest until ctx is canceled, reconnecting with backoff.
func (s *Primary) runProtected(ctx context.Context, m *state.Machine) {
	defer s.host.clearAlarms(s.guest, alarmProtection, alarmResync, alarmCheckpoint)
	defer s.statusReporter.setFailing("")
	unlock, err := s.guestHolder.lockCaptures(ctx) // snapshots and checkpoints number their pauses from one counter
	if err != nil {
		return
	}
	protector, err := s.protectorKeeper.ensureProtector(ctx, m)
	unlock()
	if err != nil {
		if ctx.Err() == nil {
			s.eligibility.abandonHold(ctx, err)
			s.host.Alarms.RaiseOrClear(alarmProtection, s.guest.Name(), true, fmt.Sprintf("%s cannot be protected: %v", s.guest.Name(), err))
			s.statusReporter.setFailing(events.JoinLines(err.Error()))
			<-ctx.Done()
		}
		return
	}
	s.host.Alarms.RaiseOrClear(alarmProtection, s.guest.Name(), false, "")
	if len(s.protectorKeeper.mirroredDisks()) == 0 && !protector.HasCheckpoints() {
		s.keepPartnerPrepared(ctx, m)
		return
	}
	defer task.Start(ctx, func(ctx context.Context) { s.statusReporter.watchCheckpoints(ctx, protector) })()
	mirrored, isAdoptedInSync := s.protectorKeeper.adoptMirror(ctx, m, protector)
	retry, streak := minRetryDelay, failureStreak{}
	for awaitHealthyDisks(ctx, s.guest) == nil && ctx.Err() == nil {
		began, unreachable := time.Now(), !s.host.Peers.IsReachable(s.partnerClient.ReplicaNode())
		if !mirrored || !isAdoptedInSync && protector.FinishAdoption(ctx) != nil {
			err = s.protectorKeeper.startMirror(ctx, m, protector)
			mirrored = err == nil
		}
		mustBeEqual := mirrored && (isAdoptedInSync || s.holdSlot.endArrival())
		isAdoptedInSync = false
		if mirrored {
			s.Output.onReplicaOutdated(m.Epoch) // do not hold output during the resync and the first checkpoint, which may take long
			err = s.replicaLink.replicateOnce(ctx, m, protector, mustBeEqual)
			s.Output.onDisconnected()
		}
		if hold := s.holdSlot.current(); hold != nil && hold.isBoot && storeReadError(s.guest, err) {
			m.HasUnreadableDisk = true
			m.KillNow() // the guest has not run yet, and its next start fails over
			<-ctx.Done()
		}
		// After a switchover or an exit of QEMU, the disks no longer change, so the replica is
		// still in sync. Wait here instead of marking it outdated, which would keep the partner from
		// taking the guest.
		if errors.Is(err, checkpoint.ErrSwitchedOver) || m.IsCausedByQEMUExit(ctx, err) || s.isExiting(ctx, m, err) {
			<-ctx.Done()
		}
		if ctx.Err() != nil {
			return
		}
		// A disk mirror that failed may have missed writes. Start a new mirror in that case, so
		// that the resync compares the blocks that they touched.
		mirrored = mirrored && !errors.Is(err, vm.ErrMirrorJobFailed)
		if s.holdSlot.IsHoldingGuest() || mustBeEqual && !s.guest.State().IsReplicaInSyncConfirmed() && s.guest.State().ReplicationPhase() != state.Outdated {
			s.guest.Log.Info("the link to the replica has failed while the guest was held", "reason", err)
			if mustBeEqual && len(s.protectorKeeper.mirroredDisks()) == 0 { // Degrade needs disks
				_ = s.eligibility.markOutdated(ctx) // the next failure of the link tries again
			}
			protector.Degrade(ctx) // unlike abandonHold, it follows a call of onSynced that is still running
			s.eligibility.abandonHold(ctx, err)
			continue
		}
		if errors.Is(err, errBetterPath) {
			s.leavePath(ctx, m)
			continue
		}
		if time.Since(began) > maxRetryDelay {
			retry = minRetryDelay
		}
		streak = s.statusReporter.countFailure(streak, err, unreachable, time.Now())
		if err := s.eligibility.markOutdated(ctx); err != nil {
			s.guest.Log.Warn("cannot mark the replica as outdated", "error", err)
		}
		s.Output.onReplicaOutdated(m.Epoch)
		s.statusReporter.onReplicationLost(err)
		reconnected := s.partnerClient.waitBeforeRetry(ctx, retry, unreachable)
		if retry = min(2*retry, maxRetryDelay); reconnected {
			retry = minRetryDelay
		}
	}
}

// exitProbeTimeout is how long a dying QEMU may take to close its monitor.
const exitProbeTimeout = time.Second

// isExiting reports whether a link with an in-sync replica has failed while QEMU exits. A checkpoint then fails in
// many ways that do not name the exit.
func (s *Primary) isExiting(ctx context.Context, m *state.Machine, linkErr error) bool {
	if ctx.Err() != nil || isOutdatedIn(s.guest, m.Epoch) || errors.Is(linkErr, vm.ErrMirrorJobFailed) {
		return false
	}
	probeCtx, cancel := context.WithTimeout(ctx, exitProbeTimeout)
	defer cancel()
	_, err := m.QueryStatus(probeCtx)
	return m.IsCausedByQEMUExit(ctx, err)
}

// leavePath prepares for a new link after errBetterPath. The short resync is planned, so it is
// reported like the one after a guest's start, without a warning.
func (s *Primary) leavePath(ctx context.Context, m *state.Machine) {
	s.statusReporter.beginAttempt(state.Connecting)
	if err := s.eligibility.markOutdated(ctx); err != nil {
		s.guest.Log.Warn("cannot mark the replica as outdated", "error", err)
	}
	s.Output.onReplicaOutdated(m.Epoch)
	s.host.Journal.Record(events.Info, "path-changed", s.guest.Name(), "replication of "+s.guest.Name()+" changes to a preferred network path")
}
