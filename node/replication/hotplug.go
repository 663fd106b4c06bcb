package replication

import (
	"context"
	"errors"
	"time"

	"vmctl/node/records"
	"vmctl/node/state"
	"vmctl/vm"
	"vmctl/vm/wait"
)

// hotplugTimeout limits a hardware change, including the time the guest takes to release a device.
const hotplugTimeout = 5 * time.Minute

// Hotplug changes the running guest's hardware to match a new spec, and stores that spec. Devices
// are removed before the spec is stored and added afterwards, so recovery from a crash only has to
// add missing devices. On failure Hotplug tries to roll back. The caller must hold the guest's
// operation lock.
func (s *Primary) Hotplug(ctx context.Context, m *state.Machine, newSpec vm.Spec) error {
	return s.reconfigure(ctx, m, "its hardware has changed; the replica is outdated until its next resync", func(ctx context.Context) error {
		ctx, cancel := context.WithTimeout(ctx, hotplugTimeout)
		defer cancel()
		s.Capturer.pauseMu.Lock()
		defer s.Capturer.pauseMu.Unlock()
		if err := s.markOutdated(ctx); err != nil {
			return err
		}
		from, machine := s.guest.Spec(), s.guest.Hotplugger(m)
		apply := func(was, spec vm.Spec) error {
			err := machine.UnplugExtraDevices(ctx, spec)
			if err == nil {
				err = s.guest.UpdateRecord(func(r *records.Guest) { spec.Protection = r.Spec.Protection; r.Spec = spec })
			}
			if err == nil {
				err = machine.PlugMissingDevices(ctx, spec)
			}
			if err == nil {
				err = vm.ApplyResourceLimits(ctx, m.Machine, was, spec)
			}
			return err
		}
		defer s.Output.renewGate(ctx)
		if err := apply(from, newSpec); err != nil {
			return errors.Join(err, apply(newSpec, from))
		}
		return nil
	})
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

// renewGate replaces the buffer for the guest's outgoing packets (the gate) after a hotplug. It
// closes the old buffer and waits until that is detached. OutputBuffer.run then creates a new one
// for the guest's current NICs.
func (o *OutputBuffer) renewGate(ctx context.Context) {
	gate := o.currentGate()
	if gate == nil {
		return
	}
	for _ = gate.Close(); o.currentGate() == gate && ctx.Err() == nil; {
		wait.Sleep(ctx, gatePollInterval)
	}
}
