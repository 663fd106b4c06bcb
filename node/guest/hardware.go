package guest

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"vmctl/node/events"
	"vmctl/node/model"
	"vmctl/node/records"
	"vmctl/node/state"
	"vmctl/vm"
	"vmctl/vm/guard"
	"vmctl/vm/wait"
)

// alarmLimits is raised while a guest's resource limits cannot be applied.
const alarmLimits = "not-limited"

// reconcileHardware keeps a running guest in line with its spec. It applies the resource limits and
// plugs missing devices back in. A device goes missing if the guest ejects it, or completes an
// unplug that the agent has already given up on.
func reconcileHardware(ctx context.Context, g *Guest, m *state.Machine) {
	qemuEvents, cancel := m.Events()
	defer cancel()
	if _, ended := m.Exited(); g.host.Platform.Jail && !m.StartedByPreviousAgent && !ended && guard.JailUIDOfProcess(m.Guard().QEMUPID()) == 0 {
		g.host.Journal.RecordThrottled(events.Warning, "not-jailed", g.Name(), fmt.Sprintf("the QEMU of %s runs as the agent's user; %s says why", g.Name(), g.Layout.QEMULogPath()))
	}
	defer func() { g.host.Alarms.RaiseOrClear(alarmLimits, g.Name(), false, "") }()
	for ctx.Err() == nil {
		plugged := replug(ctx, g, m) // first, because it waits until a removal in progress has changed the spec
		spec := g.Spec()
		unlimited := vm.Spec{NICs: spec.NICs}
		err := vm.ApplyResourceLimits(ctx, m.Machine, unlimited, spec)
		if ctx.Err() != nil || m.IsCausedByQEMUExit(ctx, err) {
			return
		}
		if g.Spec().Limits != spec.Limits || g.Spec().Memory != spec.Memory { // the spec changed in the meantime
			err = vm.ApplyResourceLimits(ctx, m.Machine, spec, g.Spec())
		}
		g.host.Alarms.RaiseOrClear(alarmLimits, g.Name(), err != nil, fmt.Sprintf("%s runs without its limits: %s", g.Name(), events.JoinLines(fmt.Sprint(err))))
		if err != nil || !plugged {
			wait.Sleep(ctx, 5*time.Second)
			continue
		}
		for event, open := (vm.Event{}), true; event.Kind != vm.EventUnplugged; {
			select {
			case event, open = <-qemuEvents:
			case <-ctx.Done():
				return
			}
			if !open {
				return
			}
		}
	}
}

// replug hot-plugs missing devices and reports whether the guest now has all of them.
func replug(ctx context.Context, g *Guest, m *state.Machine) bool {
	for {
		if missing, err := g.Hotplugger(m).MissingDevices(ctx); len(missing) == 0 || ctx.Err() != nil {
			return err == nil
		}
		if g.TryBeginOperation() { // never block: the lock's holder may be waiting for the guest's exit, which waits for this goroutine
			break
		}
		wait.Sleep(ctx, time.Second/5)
	}
	defer g.EndOperation()
	missing, err := g.Hotplugger(m).MissingDevices(ctx)
	if len(missing) > 0 {
		g.host.Journal.RecordThrottled(events.Warning, "device-returned", g.Name(), fmt.Sprintf("%s is missing %s of its spec; plugging it in again", g.Name(), strings.Join(missing, " and ")))
		err = g.Primary.Hotplug(ctx, m, g.Spec())
	}
	return err == nil
}

// ApplySpec adapts a guest to a spec that is about to be stored. For a running guest it hot-plugs
// devices or changes the resource limits. Otherwise, if the number of disks changes, it marks the
// peer's replica outdated.
func ApplySpec(ctx context.Context, g *Guest, oldSpec, newSpec vm.Spec) (err error) {
	switch m := g.State().Machine(); {
	case m != nil && records.HardwareDiffers(oldSpec, newSpec):
		err = g.Primary.Hotplug(ctx, m, newSpec)
	case m != nil && oldSpec.Limits != newSpec.Limits:
		if err = vm.ApplyResourceLimits(ctx, m.Machine, oldSpec, newSpec); err != nil {
			_ = vm.ApplyResourceLimits(ctx, m.Machine, newSpec, oldSpec) // best-effort undo: a failure would have the same cause as err
		}
	case len(oldSpec.Disks) != len(newSpec.Disks) && g.State().LocalState().DiskFailure != "":
		err = model.Errorf(model.Conflict, "change %s: a disk has failed on this node, so the replica must stay in sync", oldSpec.Name).WithHint("Start the guest first.")
	case len(oldSpec.Disks) != len(newSpec.Disks):
		err = g.OutdatePeerReplica(ctx, g.host.Core)
	}
	if errors.Is(err, vm.ErrUnplugTimeout) {
		return model.Errorf(model.Conflict, "change %s: %v", oldSpec.Name, err).WithHint("Nothing was changed. Release the device in the guest, or stop the guest.")
	}
	if err != nil {
		return model.Errorf(model.Failed, "change %s: %v", oldSpec.Name, err)
	}
	return nil
}
