package replication

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"vmctl/ha/wire"
	"vmctl/node/events"
	"vmctl/node/model"
	"vmctl/node/records"
	"vmctl/node/state"
	"vmctl/node/task"
	"vmctl/node/transport"
	"vmctl/vm"
	"vmctl/vm/disk"
	"vmctl/vm/specs"
	"vmctl/vm/wait"
)

// A shared disk has one copy, and a lease does not stop the writes that a former owner has in flight. The
// new owner therefore shuts the former owner out before the guest runs; see docs/design/shared-storage.md.

const (
	// releaseTimeout is how long a former owner may take to end its QEMU and drain its writes.
	releaseTimeout = 5 * time.Second
	// releasePatience is how long a former owner that has handed the guest over may be unreachable, as during a
	// restart of its agent, before it is fenced.
	releasePatience = 10 * time.Second
	// sharedAccessTimeout limits probing, draining or blocklisting.
	sharedAccessTimeout = 20 * time.Second
	// handshakeInterval is the time between two checks that the partner is still prepared for a failover.
	handshakeInterval = time.Minute
)

// keepPartnerPrepared protects a guest that has neither local disks nor checkpoints, until ctx is canceled. The partner needs
// only the spec and the boot files, so it stays eligible for a failover while it is unreachable.
func (s *Primary) keepPartnerPrepared(ctx context.Context, m *state.Machine) {
	if m.StartedByPreviousAgent {
		if err := m.ResumeIfLeftPausedByAgent(ctx); err != nil {
			s.guest.Log.Warn("cannot resume the guest that this agent adopted", "error", err)
		}
	}
	s.statusReporter.beginAttempt(state.Connecting)
	for retry := minRetryDelay; ctx.Err() == nil; {
		err := s.preparePartner(ctx)
		if err == nil {
			retry = minRetryDelay
			s.holdSlot.releaseGuest() // only a guest without any disk is held here
			s.awaitNextHandshake(ctx)
		} else if ctx.Err() == nil {
			s.eligibility.abandonHold(ctx, err)
			s.statusReporter.onReplicationLost(err)
			s.partnerClient.waitBeforeRetry(ctx, retry, false)
			retry = min(2*retry, maxRetryDelay)
		}
	}
}

// awaitNextHandshake returns early if the partner was outdated because it has missed a change.
func (s *Primary) awaitNextHandshake(ctx context.Context) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer task.Start(ctx, func(ctx context.Context) {
		_ = s.guest.Await(ctx, func(now *state.State) bool { return now.IsReplicaOutdatedConfirmed() })
		wait.Sleep(ctx, minRetryDelay)
		cancel()
	})()

	s.partnerClient.waitBeforeRetry(ctx, handshakeInterval, false)
}

func (s *Primary) preparePartner(ctx context.Context) error {
	if s.holdSlot.IsHoldingGuest() {
		limited, cancel := context.WithTimeoutCause(ctx, changeHoldLimit, errHoldExpired)
		defer cancel()
		ctx = limited
	}

	if err := s.offlineCopier.SendSpecToPeer(ctx); err != nil || s.guest.State().ReplicationPhase() == state.Synced {
		return err
	}
	if err := s.partnerClient.syncRecords(ctx); err != nil { // the guest may have changed while its boot files were sent
		return err
	}
	if err := s.guest.EnableFailoverToReplica(ctx, s.host.Runner.Core); err != nil {
		return err
	}
	s.statusReporter.setStopReason("")
	s.guest.MarkReplicaSynced()
	name := s.guest.Name()
	text := fmt.Sprintf("%s can restart %s", s.partnerClient.ReplicaNode(), name)
	if s.guest.Spec().HasSharedDisks() {
		text += " from its shared disks"
	}
	s.host.Journal.Record(events.Info, "replica-synced", name, text)
	return nil
}

// SharedDisks passes a guest's shared disks from one owner to the next.
type SharedDisks struct {
	localGuest
	standby *Standby

	// These fields are used on the new owner.
	release        releaseAnswer // belongs to the goroutine of the owner role
	formerOwnerOff atomic.Uint64 // the epoch of this node whose former owner is known to have been powered off

	// These fields are used on the former owner.
	handedOver atomic.Pointer[records.SwitchoverPoint] // the last live switchover from this node
	releasedTo atomic.Uint64                           // the epoch of the last owner that has received a release from this node
}

// forEach calls do concurrently for the path of each shared disk.
func (s *SharedDisks) forEach(ctx context.Context, do func(ctx context.Context, path string) error) error {
	ctx, cancel := context.WithTimeout(ctx, sharedAccessTimeout)
	defer cancel()
	disks := s.guest.Spec().SharedDisks()
	failures := make([]error, len(disks))
	var calls sync.WaitGroup
	for i, d := range disks {
		calls.Go(func() {
			if !s.host.Pools.IsShared(d.Pool) {
				failures[i] = fmt.Errorf("there is no shared pool %s; add it with `vmctl pool add`", d.Pool)
			} else {
				failures[i] = do(ctx, s.guest.DiskFile(d).Path)
			}
		})
	}
	calls.Wait()
	return errors.Join(failures...)
}

// Probe returns an error unless this host can use all shared disks of the guest now.
func (s *SharedDisks) Probe(ctx context.Context) error {
	return s.forEach(ctx, func(ctx context.Context, path string) error { return disk.ProbeImage(ctx, path, false) })
}

// CheckCanRelease returns an error if a planned handover would hang on this host's shared storage, or would
// get this host fenced.
func (s *SharedDisks) CheckCanRelease(ctx context.Context) error {
	if !s.guest.IsRunning() && !s.areInDirectory() {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, releaseTimeout)
	defer cancel()
	if err := s.Probe(ctx); err != nil {
		return fmt.Errorf("this node cannot reach its shared storage: %w", err)
	}
	return nil
}

// areInDirectory reports whether the guest has a shared disk that only a fence device can protect.
func (s *SharedDisks) areInDirectory() bool {
	return slices.ContainsFunc(s.guest.Spec().SharedDisks(), func(d specs.Disk) bool { return !disk.IsRBD(s.guest.DiskFile(d).Path) })
}

// recallDelegations opens the guest's files in shared directories. That makes an NFS server recall the owner's
// write delegation, which would block this host for a whole NFS lease after the owner has died.
func (s *SharedDisks) recallDelegations(ctx context.Context) {
	if s.areInDirectory() {
		ctx, cancel := context.WithTimeout(ctx, time.Second)
		defer cancel()
		_ = s.Probe(ctx) // the pool's own probe reports a failure
	}
}

// problem returns why this host could not take the guest's shared disks over, or "". It does
// not touch the storage.
func (s *SharedDisks) problem() string {
	for _, d := range s.guest.Spec().SharedDisks() {
		if problem := s.host.Pools.SharedProblem(d.Pool); problem != "" {
			return problem
		}
	}
	if s.host.PowerOffPeer == nil && s.areInDirectory() {
		return "it has no fence device, which a shared directory needs"
	}
	return ""
}

// ShutOutEarlierQEMUs ensures before a boot that no earlier QEMU can still write to a shared
// disk. The partner must be marked outdated, or its QEMU could be blocklisted.
func (s *SharedDisks) ShutOutEarlierQEMUs(ctx context.Context) error {
	// An operator may have promoted the guest on the partner while this host was down.
	if now := s.guest.State(); now.Epoch() > 1 && now.LocalState().WriterBoot != s.guest.Boot.ID() && s.areInDirectory() {
		_, err := s.requestRelease(ctx, now.Epoch())
		if refused := new(wire.RefusedError); errors.As(err, &refused) && refused.Code == string(model.Conflict) {
			return fmt.Errorf("%s may still write to the shared disks: %w. Repair its storage, or power it off", s.partner(), err)
		}
	}
	return s.forEach(ctx, func(ctx context.Context, path string) error {
		if disk.IsRBD(path) {
			return disk.FenceRBD(ctx, path, true)
		}
		return disk.DrainWrites(ctx, path)
	})
}

// ConfirmFormerOwnerOff records the operator's word that the owner before the given epoch is powered off. It
// replaces the fence device, which may have lost its power together with the host.
func (s *SharedDisks) ConfirmFormerOwnerOff(epoch uint64) {
	s.formerOwnerOff.Store(epoch)
	s.guest.WakeWaiters()
}

// acquire shuts the former owner out of the guest's shared disks. It returns the checkpoint at
// which that owner has paused the guest for good, or 0. No other checkpoint matches the disks.
func (s *SharedDisks) acquire(ctx context.Context, epoch uint64) (finalCheckpoint uint64, err error) {
	if s.release.epoch != epoch || s.release.err != nil && time.Since(s.release.at) > time.Second {
		s.fetchRelease(ctx, epoch)
	}
	release, refusal := s.release.SharedDiskRelease, s.release.err
	if !release.Quiesced {
		s.standby.Stop("the former owner has not handed over the guest's memory")
		err = s.Probe(ctx) // a host that could not run the guest must not power off the other
	}
	if err == nil && refusal != nil && s.areInDirectory() {
		err = s.powerOffFormerOwner(ctx, epoch, refusal)
	}
	if err == nil {
		err = s.forEach(ctx, func(ctx context.Context, path string) error {
			if !disk.IsRBD(path) {
				return nil
			}
			return disk.FenceRBD(ctx, path, !release.Quiesced) // in a migration, this host's own QEMU watches the image
		})
	}
	if err != nil {
		return 0, fmt.Errorf("take over the shared disks of %s: %w: %w", s.guest.Name(), vm.ErrMissingPrerequisite, err)
	}
	return release.Checkpoint, s.guest.UpdateLocalState(func(p *records.LocalState) { p.WriterBoot = s.guest.Boot.ID() })
}

// releaseAnswer is the outcome of requestRelease.
type releaseAnswer struct {
	records.SharedDiskRelease
	err   error
	epoch uint64
	at    time.Time
}

func (s *SharedDisks) fetchRelease(ctx context.Context, epoch uint64) {
	release, err := s.requestRelease(ctx, epoch)
	s.release = releaseAnswer{release, err, epoch, time.Now()}
}

// PrefetchRelease asks for the release of a shared directory before it is the guest's turn to start. By then, a
// former owner that reboots would be unreachable, and would be fenced.
func (s *SharedDisks) PrefetchRelease(ctx context.Context, epoch uint64) {
	if s.release.epoch != epoch && s.areInDirectory() {
		s.fetchRelease(ctx, epoch)
	}
}

// AwaitReleaseFetched is the former owner's counterpart of PrefetchRelease.
func (s *SharedDisks) AwaitReleaseFetched(ctx context.Context) {
	if s.areInDirectory() {
		ctx, cancel := context.WithTimeout(ctx, releasePatience)
		defer cancel()
		_ = s.guest.Await(ctx, func(now *state.State) bool { return now.IsOwner() || s.releasedTo.Load() >= now.Epoch() })
	}
}

// MarkHandedOver records that the guest is paused for good at point. The durable record follows only after the
// replicated disks are flushed, which the new owner must not wait for.
func (s *SharedDisks) MarkHandedOver(point records.SwitchoverPoint) {
	s.handedOver.Store(&point)
	s.guest.WakeWaiters()
}

// requestRelease asks the former owner to confirm that it has no write in flight.
func (s *SharedDisks) requestRelease(ctx context.Context, epoch uint64) (release records.SharedDiskRelease, err error) {
	if time.Since(s.partnerLastSeen()) >= switchoverWindow && !s.host.Peers.IsReachable(s.partner()) {
		return release, errors.New("it is unreachable")
	}
	ctx, cancel := context.WithTimeout(ctx, releasePatience)
	defer cancel()
	for ; ; wait.Sleep(ctx, minRetryDelay) {
		var conn *wire.Conn
		options := wire.Options{ReadTimeout: releasePatience, WriteTimeout: releaseTimeout}
		conn, err = s.host.Peers.Dial(ctx, s.partner(), records.PurposeRelease, s.guest.ID, options)
		if err == nil {
			err = transport.Call(conn, records.SharedDiskReleaseRequest{Epoch: epoch}, &release)
			conn.Close()
		}
		if refused := new(wire.RefusedError); err == nil || errors.As(err, &refused) || ctx.Err() != nil {
			return release, err
		}
	}
}

func (s *SharedDisks) powerOffFormerOwner(ctx context.Context, epoch uint64, refusal error) error {
	name, peer := s.guest.Name(), s.partner()
	isOff := func(*state.State) bool { return s.formerOwnerOff.Load() == epoch }
	err := errors.New("this node has no fence device")
	if s.host.PowerOffPeer != nil && !isOff(nil) {
		ctx, cancel := context.WithCancel(ctx)
		defer task.Start(ctx, func(ctx context.Context) { _ = s.guest.Await(ctx, isOff); cancel() })()
		if err = s.host.PowerOffPeer(ctx); err == nil {
			s.formerOwnerOff.Store(epoch)
			text := fmt.Sprintf("%s is powered off, because it may have had writes to the shared disks of %s in flight: %s",
				peer, name, events.JoinLines(refusal.Error()))
			s.warn("fenced", text)
		}
	}
	if isOff(nil) {
		return nil
	}
	return fmt.Errorf("%s may still write to them, and cannot be powered off: %w. Power it off, and run `vmctl ha promote %s --confirm-peer-off`",
		peer, err, name)
}

// serveRelease answers requestRelease.
func (h *Service) serveRelease(ctx context.Context, conn *wire.Conn, hello wire.Hello) {
	conn.SetTimeouts(releaseTimeout, releaseTimeout)
	var request records.SharedDiskReleaseRequest
	s, err := h.lookup(hello)
	_ = transport.ServeCall(conn, &request, func() (any, error) { // the new owner reports any error
		if err != nil {
			return nil, err
		}
		return s.Shared.grantRelease(ctx, request.Epoch)
	})
	if err == nil {
		s.Shared.releasedTo.Store(request.Epoch)
		s.guest.WakeWaiters()
	}
}

// grantRelease succeeds once this host, the owner before epoch, cannot write to a shared directory any
// more. RBD images need no release, because the new owner blocklists their clients in any case.
func (s *SharedDisks) grantRelease(ctx context.Context, epoch uint64) (records.SharedDiskRelease, error) {
	ctx, cancel := context.WithTimeout(ctx, releaseTimeout)
	defer cancel()
	var release records.SharedDiskRelease
	var qemuGone bool
	_ = s.guest.Await(ctx, func(now *state.State) bool {
		if now.IsOwner() || now.Epoch() < epoch {
			return false
		}
		local := now.LocalState()
		live := local.SwitchoverEpoch+1 == epoch // a live switchover is recorded shortly after it has happened
		if point := cmp.Or(s.handedOver.Load(), local.SwitchedOver); live && point != nil && point.Epoch == local.SwitchoverEpoch {
			release = records.SharedDiskRelease{Quiesced: true, Checkpoint: point.Sequence}
		}
		qemuGone = now.CheckedForLeftoverQEMU() && !now.IsRunning() && !now.Starting()
		return release.Quiesced || qemuGone && !live
	})
	switch {
	case release.Quiesced:
		return release, nil
	case !qemuGone:
		return release, refuse(model.Conflict, "its QEMU has not exited")
	case s.guest.State().LocalState().WriterBoot != s.guest.Boot.ID():
		return release, nil
	}
	ctx, cancel = context.WithTimeout(context.WithoutCancel(ctx), releaseTimeout-time.Second)
	defer cancel()
	err := s.forEach(ctx, func(ctx context.Context, path string) error {
		if disk.IsRBD(path) {
			return nil
		}
		return disk.DrainWrites(ctx, path)
	})
	if err != nil {
		return release, refuse(model.Conflict, "%v", err)
	}
	return release, nil
}
