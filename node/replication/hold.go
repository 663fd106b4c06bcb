package replication

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"vmctl/node/records"
	"vmctl/node/replication/checkpoint"
	"vmctl/node/replication/mirror"
	"vmctl/node/replication/replica"
	"vmctl/node/state"
	"vmctl/node/task"
	"vmctl/vm"
	"vmctl/vm/specs"
	"vmctl/vm/wait"
)

// A guest has no mirrors when QEMU starts, and none while its disks or its protection level change. A replica that is in
// sync stays eligible for failover all the same, because the guest is held meanwhile: its CPUs are stopped. A hold ends in
// one of two ways only: the new link is up with equal disks, or the replica is durably outdated (markOutdated).

const (
	// bootHoldLimit is long enough to compare the activity log's extents after a crash.
	bootHoldLimit = 10 * time.Second
	// changeHoldLimit is how long a running guest is paused at most, apart from the change itself.
	changeHoldLimit = 5 * time.Second
	// prepareTimeout limits the requests to the partner before a hold.
	prepareTimeout = 3 * time.Second
	// minRateSample is how long a resync runs before its remaining time is estimated.
	minRateSample = time.Second
)

// errHoldExpired ends the link of a held guest that cannot wait any longer.
var errHoldExpired = errors.New("the resync takes too long to keep the guest waiting")

// guestHold is the state of a held guest.
type guestHold struct {
	isBoot    bool
	isArrival bool // see arrival.go
	deadline  time.Time
	resume    func() // continues the guest
	unlock    func() // releases the locks of the hold
	ended     chan struct{}
}

// IsHoldingGuest reports whether the guest's CPUs wait for the link to its replica.
func (s *Primary) IsHoldingGuest() bool { return s.hold.Load() != nil }

// AwaitEndOfHold returns when the guest is not held, QEMU has exited, or ctx is done.
func (s *Primary) AwaitEndOfHold(ctx context.Context, m *state.Machine) {
	if h := s.lastHold.Load(); h != nil {
		select {
		case <-h.ended:
		case <-m.Done():
		case <-ctx.Done():
		}
	}
}

func (s *Primary) beginHold(h *guestHold) {
	h.ended = make(chan struct{})
	s.lastHold.Store(h)
	s.hold.Store(h)
}

// releaseGuest continues a held guest.
func (s *Primary) releaseGuest() { s.endHold(true) }

// endHold ends the hold, if there is one. A guest that is not resumed is left to the next agent; see EndInterruptedHold.
func (s *Primary) endHold(resumes bool) {
	h := s.hold.Swap(nil)
	if h == nil {
		return
	}

	end := func() {
		if resumes {
			h.resume()
		}
		h.unlock()
		close(h.ended)
	}
	if h.isArrival {
		go end() // see awaitArrival
	} else {
		end()
	}
}

// outdateUnlessHeld must be called before the guest is without mirrors.
func (s *Primary) outdateUnlessHeld(ctx context.Context) error {
	if s.IsHoldingGuest() {
		return nil
	}
	return s.markOutdated(ctx)
}

// abandonHold outdates the replica of a held guest, which then continues.
func (s *Primary) abandonHold(ctx context.Context, reason error) {
	if !s.IsHoldingGuest() {
		return
	}
	s.guest.Log.Info("the guest continues with an outdated replica", "reason", reason)
	for err := s.markOutdated(ctx); err != nil && wait.Sleep(ctx, minRetryDelay); {
		err = s.markOutdated(ctx)
	}
}

// lockCaptures waits for a snapshot's pause, and excludes the next one until unlock is called. A hold does that already. It
// gives up when ctx is done, because a hold that begins meanwhile lasts until the tasks of the old link have ended.
func (s *Primary) lockCaptures(ctx context.Context) (unlock func(), _ error) {
	for !s.IsHoldingGuest() {
		if s.Capturer.pauseMu.TryLock() {
			return s.Capturer.pauseMu.Unlock, nil
		}
		if !wait.Sleep(ctx, gatePollInterval) {
			return nil, fmt.Errorf("wait for the pause of a snapshot: %w", context.Cause(ctx))
		}
	}
	return func() {}, nil
}

// mayKeepInSync reports whether the replica is eligible for failover, and a hold could keep it so. Shared disks are
// opened only while the partner cannot take over.
func (s *Primary) mayKeepInSync(ctx context.Context) bool {
	now := s.guest.State()
	record := now.Record()
	if now.MirroredLevel() == specs.ProtectNone || now.IsReplicaOutdatedConfirmed() || record.Spec.HasSharedDisks() ||
		record.Migration != nil && record.Migration.Protection.Level != record.Spec.Protection.Level || now.LocalState().DiskFailure != "" {
		return false
	}
	status, err := s.host.Leases.GuestStatus(ctx, s.guest.ID)
	return err == nil && len(status.Guests) == 1 && !status.Guests[0].Outdated
}

// fallBackToBoot makes a failover boot the guest from the replica's newest writes, until the next checkpoint. No checkpoint
// may be in progress. After an error the replica must be outdated.
func (s *Primary) fallBackToBoot(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, prepareTimeout)
	defer cancel()
	partner, epoch := s.partnerClient.ReplicaNode(), s.guest.State().Epoch()
	if !s.host.Peers.IsReachable(partner) {
		return fmt.Errorf("node %s is unreachable", partner)
	}
	if err := s.partnerClient.syncRecords(ctx); err != nil {
		return err
	}
	errOlderRelease := fmt.Errorf("node %s runs an older release", partner)
	if !s.host.Peers.Info(partner).KeepsWrites {
		return errOlderRelease
	}
	if err := s.Output.ruleOutFastFailover(ctx, epoch); err != nil {
		return err
	}
	counter, err := replica.OpenSequenceCounter(sequenceCounterPath(s.guest))
	if err != nil {
		return err
	}
	request := records.ReplicaCheckRequest{Epoch: epoch, DropsCheckpoint: true}
	if request.DropsUpTo, err = counter.Next(0); err != nil {
		return err
	}
	if answer, err := s.partnerClient.askReplica(ctx, request); err != nil {
		return err
	} else if !answer.IsBootable {
		return errOlderRelease
	}
	s.Output.onCheckpointDropped()
	return nil
}

// PrepareHeldBoot reports whether the guest can boot without outdating its replica. If so, the caller must start QEMU with
// stopped CPUs, and pass it to HoldBoot.
func (s *Primary) PrepareHeldBoot(ctx context.Context) bool {
	if s.guest.State().LocalState().Restore != nil || !s.mayKeepInSync(ctx) {
		return false
	}
	s.partnerClient.awaitFirstContact(ctx)
	err := s.fallBackToBoot(ctx)
	if err != nil {
		s.guest.Log.Info("the guest boots with an outdated replica", "reason", err)
	}
	return err == nil
}

// HoldBoot has Replicate continue the CPUs of a new QEMU. Nothing else may use m until AwaitEndOfHold has returned.
func (s *Primary) HoldBoot(ctx context.Context, m *state.Machine) {
	s.statusReporter.beginAttempt(state.Connecting)
	s.beginHold(&guestHold{isBoot: true, deadline: time.Now().Add(bootHoldLimit), unlock: func() {}, resume: func() {
		if err := m.ResumeCPUs(ctx); err != nil && ctx.Err() == nil {
			s.guest.Log.Error("cannot start the guest's CPUs", "error", err)
			m.KillNow() // the restart policy tries again
		} else if err := m.AnnounceSelf(ctx); err != nil {
			s.guest.Log.Info("cannot announce the guest's location to the network", "error", err)
		}
	}})
}

// replicateDisksOnly ends the checkpoints of a guest whose replica is in sync, and reports whether it has kept that replica
// eligible for failover. Whatever the result, the caller must have Replicate replace the protector. It must hold pauseMu.
func (s *Primary) replicateDisksOnly(ctx context.Context) bool {
	p := s.guest.State().Protector()
	if p == nil || p.MirrorState().Phase != mirror.InSync || !s.mayKeepInSync(ctx) {
		return false
	}
	p.EndCheckpoints()
	s.statusReporter.beginAttempt(state.Resync)
	err := s.fallBackToBoot(ctx)
	if err != nil {
		s.guest.Log.Info("the replica is outdated during a change of the guest", "reason", err)
	}
	return err == nil
}

// holdForChange pauses the running guest before its mirrors are replaced, if that can keep its replica in sync. The link must
// still be up, because the pause completes the writes in flight.
func (s *Primary) holdForChange(ctx context.Context, m *state.Machine) {
	if request := s.reconfig.pending.Load(); request != nil && !request.keepsReplica || !s.mayKeepInSync(ctx) {
		return
	}
	s.Capturer.pauseMu.Lock()
	if !s.replicateDisksOnly(ctx) || !s.pauseAndHold(ctx, m) {
		s.Capturer.pauseMu.Unlock()
		return
	}
	err := s.guest.State().Protector().CheckDisksInSync(ctx)
	if request := s.reconfig.pending.Load(); err == nil && request != nil && request.whileMirrored != nil {
		err = request.whileMirrored(ctx)
		request.isPrepared = err == nil
	}
	if err == nil && !s.mayKeepInSync(ctx) { // a markOutdated before beginHold has released nothing
		err = mirror.ErrNotInSync
	}
	if err != nil {
		s.abandonHold(ctx, err)
	}
}

// pauseAndHold begins the hold of a running guest, which then releases pauseMu. A guest that cannot be paused, as after an I/O
// error, is not held: its replica is outdated only when its disks work again, and that may need the run state lock.
func (s *Primary) pauseAndHold(ctx context.Context, m *state.Machine) (isHeld bool) {
	unlock := lockRunState(ctx, m)
	resume, err := s.pause(ctx, m)
	if err != nil {
		s.guest.Log.Info("the guest cannot be held for its change", "reason", err)
		resume() // it still has its mirrors
		unlock()
		return false
	}
	s.beginHold(&guestHold{deadline: time.Now().Add(changeHoldLimit), resume: resume, unlock: func() { unlock(); s.Capturer.pauseMu.Unlock() }})
	return true
}

// lockRunState holds the run state lock until unlock is called. It fails only if QEMU has exited or ctx is done.
func lockRunState(ctx context.Context, m *state.Machine) (unlock func()) {
	locked := make(chan struct{})
	signal := sync.OnceFunc(func() { close(locked) })
	unlock = task.Start(ctx, func(ctx context.Context) {
		defer signal()
		_ = m.WithRunStateLock(ctx, func(ctx context.Context) error { signal(); <-ctx.Done(); return nil })
	})
	<-locked
	return unlock
}

// pause stops the guest and drains its writes. resume undoes that, and must be called after an error too. The guard is not
// told of the pause, because it would end it if this agent died, and the guest would then write without mirrors.
func (s *Primary) pause(ctx context.Context, m *state.Machine) (resume func(), err error) {
	runState, err := m.RunState(ctx)
	if err != nil || runState != vm.StateRunning && runState != vm.StatePaused {
		return func() {}, cmp.Or(err, fmt.Errorf("the guest is %s", runState))
	}
	if err = s.storePausedForMirrors(true); err == nil {
		err = m.StopCPUs(ctx)
	}
	return func() {
		var err error
		if runState == vm.StateRunning {
			err = m.ResumeCPUs(ctx)
		}
		if err == nil {
			err = s.storePausedForMirrors(false)
		}
		if err != nil && ctx.Err() == nil {
			s.guest.Log.Error("cannot end the pause in which the guest's disk mirrors were restarted", "error", err)
		}
	}, err
}

func (s *Primary) storePausedForMirrors(isPaused bool) error {
	return s.guest.UpdateLocalState(func(p *records.LocalState) { p.PausedForMirrors = isPaused })
}

// expireHold ends the link of a held guest at the hold's deadline, or as soon as the resync is certain to miss it.
func (s *Primary) expireHold(ctx context.Context, p *checkpoint.Protector, endLink func(error)) {
	for h := s.hold.Load(); h != nil && wait.Sleep(ctx, minRetryDelay); h = s.hold.Load() {
		end := time.Now()
		if resync := p.MirrorState(); end.Sub(resync.ResyncStartedAt) > minRateSample {
			end = end.Add(resync.ResyncTimeLeft(end))
		}
		if s.IsHoldingGuest() && end.After(h.deadline) {
			endLink(errHoldExpired)
			return
		}
	}
}

// EndInterruptedHold continues a guest that a previous agent has paused for its mirrors, unless the user has paused it too.
// It first outdates the replica, and so it does for a guest that has not run yet, which the caller continues.
func (s *Primary) EndInterruptedHold(ctx context.Context, m *state.Machine) error {
	now := s.guest.State()
	wasPaused := now.LocalState().PausedForMirrors
	status, err := m.QueryStatus(ctx)
	if !wasPaused && status != "prelaunch" {
		return nil
	}
	if err := cmp.Or(err, s.guest.OutdatePeerReplica(ctx, s.host.Runner.Core)); err != nil || !wasPaused {
		return err
	}
	if byUser := now.Record().Paused; status == string(vm.StatePaused) && (byUser == nil || !*byUser) {
		if err := m.ResumeCPUs(ctx); err != nil {
			return err
		}
	}
	return s.storePausedForMirrors(false)
}
