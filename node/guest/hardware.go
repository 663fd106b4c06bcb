package guest

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"os"
	"slices"
	"strings"
	"time"

	"vmctl/node/events"
	"vmctl/node/model"
	"vmctl/node/records"
	"vmctl/node/state"
	"vmctl/node/task"
	"vmctl/vm"
	"vmctl/vm/disk"
	"vmctl/vm/guard"
	"vmctl/vm/specs"
	"vmctl/vm/wait"
)

// alarmLimits is raised while a guest's resource limits cannot be applied.
const alarmLimits = "not-limited"

// Hardware keeps the devices, disks and limits of a guest in line with its spec.
type Hardware struct {
	guest        *state.Guest
	steps        *stepLock
	lease        leaseClient
	images       damageFinder
	removedDisks removedDiskKeeper
	primary      hardwareReplicator
	journal      *events.Journal
	alarms       *events.Alarms
	nodeLog      *slog.Logger
	lifetime     agentLifetime
	isJailed     bool
}

// removedDiskKeeper is what Hardware needs of *RemovedDisks.
type removedDiskKeeper interface {
	KeepRemovedDisks(ctx context.Context) error
}

// hardwareReplicator is what Hardware needs of *replication.Primary.
type hardwareReplicator interface {
	Hotplug(ctx context.Context, m *state.Machine, newSpec specs.Spec) error
	ChangeStoppedDisks(ctx context.Context, newSpec specs.Spec) error
	SendBootFiles(ctx context.Context, spec specs.Spec) error
}

// reconcileHardware keeps a running guest in line with its spec. It applies the resource limits and
// plugs missing devices back in. A device goes missing if the guest ejects it, or completes an
// unplug that the agent has already given up on.
func (hw *Hardware) reconcileHardware(ctx context.Context, m *state.Machine) {
	g := hw.guest
	qemuEvents, cancel := m.Events()
	defer cancel()
	if _, ended := m.Exited(); hw.isJailed && !m.StartedByPreviousAgent && !ended && guard.JailUIDOfProcess(m.Guard().QEMUPID()) == 0 {
		text := fmt.Sprintf("the QEMU of %s runs as the agent's user; %s says why", g.Name(), g.Layout.QEMULogPath())
		hw.journal.RecordThrottled(events.Warning, "not-jailed", g.Name(), text)
	}
	defer func() { hw.alarms.RaiseOrClear(alarmLimits, g.Name(), false, "") }()
	for ctx.Err() == nil {
		plugged := hw.replug(ctx, m) // first, because it waits until a removal in progress has changed the spec
		spec := g.Spec()
		unlimited := specs.Spec{NICs: spec.NICs}
		err := vm.ApplyResourceLimits(ctx, m.Machine, unlimited, spec)
		if ctx.Err() != nil || m.IsCausedByQEMUExit(ctx, err) {
			return
		}
		if g.Spec().Limits != spec.Limits || g.Spec().Memory != spec.Memory { // the spec changed in the meantime
			err = vm.ApplyResourceLimits(ctx, m.Machine, spec, g.Spec())
		}
		text := fmt.Sprintf("%s runs without its limits: %s", g.Name(), events.JoinLines(fmt.Sprint(err)))
		hw.alarms.RaiseOrClear(alarmLimits, g.Name(), err != nil, text)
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
func (hw *Hardware) replug(ctx context.Context, m *state.Machine) bool {
	g := hw.guest
	for {
		if missing, err := g.Hotplugger(m).MissingDevices(ctx); len(missing) == 0 || ctx.Err() != nil {
			return err == nil
		}
		if hw.steps.TryLock() { // never block: the lock's holder may be waiting for the guest's exit, which waits for this goroutine
			break
		}
		wait.Sleep(ctx, time.Second/5)
	}
	defer hw.steps.Unlock()
	missing, err := g.Hotplugger(m).MissingDevices(ctx)
	if len(missing) > 0 {
		text := fmt.Sprintf("%s is missing %s of its spec; plugging it in again", g.Name(), strings.Join(missing, " and "))
		hw.journal.RecordThrottled(events.Warning, "device-returned", g.Name(), text)
		err = hw.primary.Hotplug(ctx, m, g.Spec())
	}
	return err == nil
}

// ApplySpec adapts a guest to a spec that is about to be stored. For a running guest it hot-plugs
// devices or changes the resource limits. Otherwise, if the number of disks changes, it prepares the
// partner's replica.
func (hw *Hardware) ApplySpec(ctx context.Context, oldSpec, newSpec specs.Spec) (err error) {
	switch m := hw.guest.State().Machine(); {
	case m != nil && records.HardwareDiffers(oldSpec, newSpec):
		err = hw.primary.Hotplug(ctx, m, newSpec)
	case m != nil:
		if err = applySettings(ctx, m.Machine, oldSpec, newSpec); err != nil {
			_ = applySettings(ctx, m.Machine, newSpec, oldSpec) // best-effort undo: a failure would have the same cause as err
		}
	case len(oldSpec.Disks) != len(newSpec.Disks) && hw.guest.State().LocalState().DiskFailure != "":
		return model.Errorf(model.Conflict, "change %s: a disk has failed on this node, so the replica must stay in sync", oldSpec.Name).
			WithHint("Start the guest first.")
	case len(oldSpec.Disks) != len(newSpec.Disks):
		remaining := slices.DeleteFunc(oldSpec.LocalDisks(), func(d specs.Disk) bool { return !HasDisk(newSpec, d.Name) })
		if err := hw.images.RefuseIfDamaged(ctx, "change", remaining); err != nil {
			return err
		}
		err = hw.primary.ChangeStoppedDisks(ctx, newSpec)
	}
	if errors.Is(err, vm.ErrUnplugTimeout) {
		return model.Errorf(model.Conflict, "change %s: %v", oldSpec.Name, err).
			WithHint("Nothing was changed. Release the device in the guest, or stop the guest.")
	}
	if err != nil {
		return model.Errorf(model.Failed, "change %s: %v", oldSpec.Name, err)
	}
	return nil
}

// applySettings changes what is no part of a running guest's hardware: its limits, and the rules of its NICs.
func applySettings(ctx context.Context, m *vm.Machine, from, to specs.Spec) (err error) {
	if from.Limits != to.Limits {
		err = vm.ApplyResourceLimits(ctx, m, from, to)
	}
	if !m.HasNICRulesOf(to) {
		err = errors.Join(err, m.ApplyNICRules(to))
	}
	return err
}

// PrepareBoardChange precedes the creation of a stopped guest's new firmware or TPM disk, which only a resync brings to the
// replica. The caller must hold the step lock.
func (hw *Hardware) PrepareBoardChange(ctx context.Context) error {
	g := hw.guest
	if g.State().LocalState().DiskFailure != "" {
		return model.Errorf(model.Conflict, "change %s: a disk has failed on this node, so the replica must stay in sync", g.Name()).
			WithHint("Start the guest first.")
	}
	if err := hw.images.RefuseIfDamaged(ctx, "change", g.Spec().LocalDisks()); err != nil {
		return err
	}
	if err := hw.removedDisks.KeepRemovedDisks(ctx); err != nil { // those of an interrupted attempt
		return err
	}
	return hw.lease.outdateReplica(ctx)
}

// InsertCDs changes the guest's CDs to those of spec, a new spec that the caller stores afterwards.
// Each image is copied to the partner before it is inserted, so that the partner has it in a failover.
// The caller must hold the step lock.
func (hw *Hardware) InsertCDs(ctx context.Context, spec specs.Spec) error {
	g := hw.guest
	st := g.State()
	for i, d := range spec.CDROMs {
		if old := st.Record().Spec.CDROMs; i < len(old) && old[i] == d {
			continue
		}
		if err := vm.CopyISOTo(ctx, g.Layout.BootFilesDir(), d); err != nil {
			return err
		}
		m, err := g.WaitForStart(ctx)
		if err != nil {
			return err
		}
		if st.Protector() != nil {
			// A partner that is not in sync gets the images when replication reconnects.
			err := hw.primary.SendBootFiles(ctx, spec)
			if err != nil && (g.State().ReplicationPhase() == state.Synced || g.State().IsReplicaInSyncConfirmed()) {
				return fmt.Errorf("copy the CD to %s: %w", g.DescribePartner(), err)
			}
		}
		if m != nil {
			if err := (vm.FirmwareTPMAndCDROMs{Machine: m.Machine}).ChangeCD(ctx, i, d); err != nil {
				return err
			}
		}
	}
	return nil
}

const (
	// alarmDevice is raised while a guest runs without one of its host devices.
	alarmDevice = "device-missing"
	// deviceAlarmDelay keeps a replug, or a serial server that is freed after a migration, from raising it.
	deviceAlarmDelay   = 3 * time.Second
	devicePollInterval = 500 * time.Millisecond
)

// attachDevices keeps a running guest connected to its host devices, and follows replugs and changes of the
// mappings.
func (hw *Hardware) attachDevices(ctx context.Context, m *state.Machine) {
	g := hw.guest
	if len(g.Spec().Devices) == 0 { // ports cannot be added to a running guest
		return
	}
	attacher := vm.NewDeviceAttacher(m.Machine)
	defer attacher.Close()
	var previous map[string]error
	for completeAt := time.Now(); ctx.Err() == nil; wait.Sleep(ctx, devicePollInterval) {
		if !hasLease(g) {
			if previous != nil || time.Since(completeAt) > deviceAlarmDelay { // a restarted agent has yet to renew the lease
				attacher.ReleaseSerialServers(ctx, g.Spec())
			}
			continue
		}
		spec := g.Spec()
		hasDevices := slices.ContainsFunc(spec.Devices, func(d specs.Device) bool { return d.Name != "" })
		if hasDevices && !hw.mayAttachDevices(ctx) {
			continue
		}
		results := attacher.Reconcile(ctx, spec)
		if results == nil || ctx.Err() != nil {
			continue
		}
		if !hasDevices && spec.Protection.FastFailover && attacher.HasDetachedAll(ctx, spec) {
			g.SetGateBypassed(false)
		}
		m.Devices.Store(&results)
		var missing []string
		for _, name := range slices.Sorted(maps.Keys(results)) {
			if before, known := previous[name]; results[name] != nil {
				missing = append(missing, fmt.Sprintf("device %s: %s", name, events.JoinLines(results[name].Error())))
			} else if before != nil || !known && (previous != nil || !m.StartedByPreviousAgent) {
				hw.journal.RecordThrottled(events.Info, "device-attached", g.Name(), fmt.Sprintf("device %s is attached to %s", name, g.Name()))
			}
		}
		if previous = results; len(missing) == 0 {
			completeAt = time.Now()
		}
		if len(missing) == 0 || time.Since(completeAt) > deviceAlarmDelay {
			hw.alarms.RaiseOrClear(alarmDevice, g.Name(), len(missing) > 0, g.Name()+" runs without "+strings.Join(missing, "; "))
		}
	}
	if !hw.lifetime.IsAgentStopping() {
		hw.alarms.RaiseOrClear(alarmDevice, g.Name(), false, "")
	}
}

// firmwareSyncInterval bounds the changes to UEFI variables that a power failure can lose.
const firmwareSyncInterval = 100 * time.Millisecond

// persistFirmware makes the guest's UEFI variables durable, until ctx is done. It matters where the guard does not sync each
// commit: with RHEL's QEMU, and for a guest that an earlier release has started.
func (hw *Hardware) persistFirmware(ctx context.Context) {
	g := hw.guest
	disks := g.Spec().Disks
	i := slices.IndexFunc(disks, func(d specs.Disk) bool { return d.Bus == specs.BusFirmware })
	if i < 0 {
		return
	}
	syncer, failed := changeSyncer{sync: disk.Sync}, false
	task.Every(ctx, firmwareSyncInterval, func() {
		err := syncer.syncIfChanged(g.DiskFile(disks[i]).Path)
		if err != nil && !failed {
			hw.nodeLog.Warn("cannot sync the UEFI variables", "vm", g.Name(), "error", err)
		}
		failed = err != nil
	})
}

// changeSyncer syncs a file that another process writes, and leaves the drive alone while the file is idle.
type changeSyncer struct {
	sync     func(path string) error
	modified time.Time
	settled  bool // the file was synced twice with this mtime, which is too coarse to show a write just after the first sync
}

func (s *changeSyncer) syncIfChanged(path string) error {
	info, err := os.Stat(path)
	if err != nil {
		return err
	}
	unchanged := info.ModTime().Equal(s.modified)
	if unchanged && s.settled {
		return nil
	}
	if err := s.sync(path); err != nil {
		return err
	}
	s.modified, s.settled = info.ModTime(), unchanged
	return nil
}

// mayAttachDevices reports whether the guest's host devices can be attached, and waits a moment for that. Their
// output bypasses the gate.
func (hw *Hardware) mayAttachDevices(ctx context.Context) bool {
	hw.guest.SetGateBypassed(true)
	ctx, cancel := context.WithTimeout(ctx, devicePollInterval)
	defer cancel()
	return hw.guest.Await(ctx, func(s *state.State) bool { return !s.MayFailOverFast() }) == nil
}
