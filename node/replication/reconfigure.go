package replication

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	"vmctl/node/replication/checkpoint"
	"vmctl/node/state"
	"vmctl/vm"
	"vmctl/vm/specs"
)

// reconfiguration is a change to a running guest, such as a disk resize or a hotplug, that is
// impossible while disk mirrors or checkpoints are active. Replicate stops replication, applies the
// change and starts replication again.
type reconfiguration struct {
	reason string // shown as the reason for the outdated replica
	do     func(context.Context) error
	// keepsReplica lets Replicate hold the guest instead of outdating the replica.
	keepsReplica bool
	// whileMirrored, if set, is called while the guest is held and still has its mirrors. The hold lasts only if it has succeeded.
	whileMirrored func(context.Context) error
	isPrepared    bool
	done          chan error
}

// mirrorStopTimeout limits how long a reconfiguration waits for the mirrors to stop.
const mirrorStopTimeout = 30 * time.Second

// reconfigSlot holds the reconfiguration that has been requested but not yet started.
type reconfigSlot struct {
	guest   *state.Guest
	pending atomic.Pointer[reconfiguration] // nil if there is none
}

// compareAndSwap replaces the pending request with next if the pending request equals old, and
// reports whether it did.
func (w *reconfigSlot) compareAndSwap(old, next *reconfiguration) bool {
	if !w.pending.CompareAndSwap(old, next) {
		return false
	}
	w.guest.WakeWaiters() // wakes goroutines that wait for a request
	return true
}

// reconfigure has Replicate call request.do while replication is suspended, and waits for the result and for the end
// of any hold. It fails if another reconfiguration is pending.
func (s *Primary) reconfigure(ctx context.Context, m *state.Machine, request *reconfiguration) error {
	request.done = make(chan error, 1)
	defer s.AwaitEndOfHold(ctx, m)
	wait, cancel := context.WithTimeout(ctx, mirrorStopTimeout)
	defer cancel()
	if !s.reconfig.compareAndSwap(nil, request) {
		return errors.New("its hardware is being changed")
	}
	failure := errors.New("the guest has stopped")
	select {
	case err := <-request.done:
		return err
	case <-m.Done():
	case <-wait.Done():
		failure = fmt.Errorf("cannot stop its disk mirrors to %s: %w", s.guest.DescribePartner(), wait.Err())
	}
	if s.reconfig.compareAndSwap(request, nil) { // the request was withdrawn before Replicate began it
		return failure
	}
	select { // the request has already started, and has its own timeout
	case err := <-request.done:
		return err
	case <-m.Done():
		return failure
	}
}

// reportStoppingMirrors shows the replica as outdated, with any pending reconfiguration as the reason.
func (s *Primary) reportStoppingMirrors() {
	if s.IsHoldingGuest() {
		return
	}
	if s.guest.State().ReplicationPhase() == state.Synced { // a migration must not rely on mirrors that are being stopped
		s.guest.SetReplicationPhaseOutdated("its protection is being changed")
	}
	request, spec := s.reconfig.pending.Load(), s.guest.Spec()
	if request == nil || spec.Protection.Level == specs.ProtectNone {
		return
	}
	s.guest.SetReplicationPhaseOutdated(request.reason)
}

// applyPendingReconfig applies the pending reconfiguration, if any. If stopErr is not nil, the
// mirrors could not be stopped and the request fails with that error.
func (s *Primary) applyPendingReconfig(ctx context.Context, stopErr error) {
	request := s.reconfig.pending.Load()
	if request == nil || !s.reconfig.compareAndSwap(request, nil) {
		return
	}
	if !request.keepsReplica || request.whileMirrored != nil && !request.isPrepared { // the hold began for a change of level
		s.abandonHold(ctx, errors.New(request.reason))
	}
	err := stopErr
	if err == nil {
		err = request.do(ctx)
	}
	request.done <- err
}

// hotplugTimeout limits a hardware change, including the time the guest takes to release a device.
const hotplugTimeout = 5 * time.Minute

// Hotplug changes the running guest's hardware to match a new spec, and stores that spec. Devices
// are removed before the spec is stored and added afterwards, so recovery from a crash only has to
// add missing devices. On failure Hotplug tries to roll back. The caller must hold the guest's
// step lock.
func (s *Primary) Hotplug(ctx context.Context, m *state.Machine, newSpec specs.Spec) error {
	from := s.guest.Spec()
	keepsReplica, releaseErr := s.releaseDevices(ctx, m, newSpec)
	change := func(ctx context.Context) error {
		ctx, cancel := context.WithTimeout(ctx, hotplugTimeout)
		defer cancel()
		defer s.Output.renewGate(ctx)
		if releaseErr != nil {
			return errors.Join(releaseErr, s.applyHardware(ctx, m, newSpec, from))
		}
		if s.IsHoldingGuest() {
			if err := s.createReplicaDisks(ctx, s.disks, newSpec); err != nil {
				s.abandonHold(ctx, err)
			}
		}
		err := s.applyHardware(ctx, m, from, newSpec)
		if err != nil {
			s.abandonHold(ctx, err) // the guest must run to release what it has got already
			return errors.Join(err, s.applyHardware(ctx, m, newSpec, from))
		}
		if s.IsHoldingGuest() {
			s.trackCopiedDisk(ctx, m)
		}
		return nil
	}
	defer s.retire(s.guest.State().Protector()) // even a withdrawn request must bring back the checkpoints that releaseDevices has ended
	return s.reconfigure(ctx, m, &reconfiguration{
		reason: "its hardware has changed; the replica is outdated until its next resync", do: change, keepsReplica: keepsReplica,
	})
}

// retire has Replicate replace p, unless it has done so.
func (s *Primary) retire(p *checkpoint.Protector) {
	if p != nil && p == s.guest.State().Protector() {
		s.retired.Store(p)
		s.guest.WakeWaiters()
	}
}

// releaseDevices has the guest give up what newSpec lacks while its disks are still replicated, because a held guest could
// not. It does nothing, and returns false, if the change has to outdate the replica.
func (s *Primary) releaseDevices(ctx context.Context, m *state.Machine, newSpec specs.Spec) (keepsReplica bool, _ error) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), hotplugTimeout)
	defer cancel()
	s.Capturer.pauseMu.Lock()
	defer s.Capturer.pauseMu.Unlock()
	if !s.hasPartnerAddedDisks(newSpec) || !s.replicateDisksOnly(ctx) {
		return false, nil
	}
	return true, s.guest.Hotplugger(m).ReleaseExtraDevices(ctx, newSpec)
}

// applyHardware changes the hardware of a guest without mirrors from that of one spec to that of another.
func (s *Primary) applyHardware(ctx context.Context, m *state.Machine, from, to specs.Spec) error {
	unlock, err := s.lockCaptures(ctx)
	if err != nil {
		return err
	}
	defer unlock()
	machine := s.guest.Hotplugger(m)
	err = s.outdateUnlessHeld(ctx)
	if err == nil {
		err = machine.UnplugExtraDevices(ctx, to)
	}
	if err == nil {
		err = storeHardware(s.guest, to)
	}
	if err == nil {
		err = machine.PlugMissingDevices(ctx, to)
	}
	if err == nil {
		err = vm.ApplyResourceLimits(ctx, m.Machine, from, to)
	}
	return err
}

// completeHotplug finishes a hotplug that a previous agent left incomplete, by adding the missing
// devices. It skips a guest that is being replicated, because a hotplug first stops replication.
func (s *Primary) completeHotplug(ctx context.Context, m *state.Machine) {
	if m == nil || !m.StartedByPreviousAgent || s.guest.State().Protector() != nil {
		return
	}
	machine := s.guest.Hotplugger(m)
	if missing, _ := machine.MissingDevices(ctx); len(missing) > 0 {
		if err := machine.PlugMissingDevices(ctx, m.Spec()); err != nil {
			s.guest.Log.Warn("cannot complete a change of the guest's hardware", "error", err)
		}
	}
}
