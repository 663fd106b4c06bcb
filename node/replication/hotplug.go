package replication

import (
	"context"
	"errors"
	"time"

	"vmctl/node/records"
	"vmctl/node/replication/checkpoint"
	"vmctl/node/state"
	"vmctl/node/task"
	"vmctl/vm"
	"vmctl/vm/specs"
)

// hotplugTimeout limits a hardware change, including the time the guest takes to release a device.
const hotplugTimeout = 5 * time.Minute

// hotplugger changes the hardware of the running guest between two protectors.
type hotplugger struct {
	guest   *state.Guest
	pauseMu *task.Mutex

	output interface {
		renewGate(ctx context.Context)
	}
	hold interface {
		IsHoldingGuest() bool
	}
	eligibility interface {
		outdateUnlessHeld(ctx context.Context) error
		abandonHold(ctx context.Context, reason error)
	}
	holder interface {
		lockCaptures(ctx context.Context) (unlock func(), _ error)
		replicateDisksOnly(ctx context.Context) bool
	}
	reconfig interface {
		reconfigure(ctx context.Context, m *state.Machine, request *reconfiguration) error
		retire(p *checkpoint.Protector)
	}
	added interface {
		hasPartnerAddedDisks(newSpec specs.Spec) bool
		createReplicaDisks(ctx context.Context, sizes []records.DiskSize, newSpec specs.Spec) error
		trackCopiedDisk(ctx context.Context, m *state.Machine)
	}
	protectors interface {
		mirroredDisks() []records.DiskSize
	}
}

// Hotplug changes the running guest's hardware to match a new spec, and stores that spec. Devices
// are removed before the spec is stored and added afterwards, so recovery from a crash only has to
// add missing devices. On failure Hotplug tries to roll back. The caller must hold the guest's
// step lock.
func (s *hotplugger) Hotplug(ctx context.Context, m *state.Machine, newSpec specs.Spec) error {
	from := s.guest.Spec()
	keepsReplica, releaseErr := s.releaseDevices(ctx, m, newSpec)
	change := func(ctx context.Context) error {
		ctx, cancel := context.WithTimeout(ctx, hotplugTimeout)
		defer cancel()
		defer s.output.renewGate(ctx)
		if releaseErr != nil {
			return errors.Join(releaseErr, s.applyHardware(ctx, m, newSpec, from))
		}
		if s.hold.IsHoldingGuest() {
			if err := s.added.createReplicaDisks(ctx, s.protectors.mirroredDisks(), newSpec); err != nil {
				s.eligibility.abandonHold(ctx, err)
			}
		}
		err := s.applyHardware(ctx, m, from, newSpec)
		if err != nil {
			s.eligibility.abandonHold(ctx, err) // the guest must run to release what it has got already
			return errors.Join(err, s.applyHardware(ctx, m, newSpec, from))
		}
		if s.hold.IsHoldingGuest() {
			s.added.trackCopiedDisk(ctx, m)
		}
		return nil
	}
	defer s.reconfig.retire(s.guest.State().Protector()) // even a withdrawn request must bring back the checkpoints that releaseDevices has ended
	return s.reconfig.reconfigure(ctx, m, &reconfiguration{
		reason: "its hardware has changed; the replica is outdated until its next resync", do: change, keepsReplica: keepsReplica,
	})
}

// releaseDevices has the guest give up what newSpec lacks while its disks are still replicated, because a held guest could
// not. It does nothing, and returns false, if the change has to outdate the replica.
func (s *hotplugger) releaseDevices(ctx context.Context, m *state.Machine, newSpec specs.Spec) (keepsReplica bool, _ error) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), hotplugTimeout)
	defer cancel()
	s.pauseMu.Lock()
	defer s.pauseMu.Unlock()
	if !s.added.hasPartnerAddedDisks(newSpec) || !s.holder.replicateDisksOnly(ctx) {
		return false, nil
	}
	return true, s.guest.Hotplugger(m).ReleaseExtraDevices(ctx, newSpec)
}

// applyHardware changes the hardware of a guest without mirrors from that of one spec to that of another.
func (s *hotplugger) applyHardware(ctx context.Context, m *state.Machine, from, to specs.Spec) error {
	unlock, err := s.holder.lockCaptures(ctx)
	if err != nil {
		return err
	}
	defer unlock()
	machine := s.guest.Hotplugger(m)
	err = s.eligibility.outdateUnlessHeld(ctx)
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
func (s *hotplugger) completeHotplug(ctx context.Context, m *state.Machine) {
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
