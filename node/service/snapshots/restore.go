package snapshots

import (
	"context"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"time"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/operation"
	"vmctl/node/pool"
	"vmctl/node/records"
	"vmctl/node/service"
	"vmctl/node/service/capacity"
	"vmctl/node/service/guests"
	"vmctl/node/service/hardware"
	"vmctl/node/service/storage"
	"vmctl/snapshot"
	"vmctl/vm/disk"
	"vmctl/vm/specs"
)

// Restorer reverts guests to their snapshots.
type Restorer struct {
	service.Base
	snapshots *Service
	pools     *pool.Manager
	hardware  *hardware.Service
	capacity  *capacity.Service
	storage   *storage.Service
	power     *guests.Power
}

// NewRestorer returns a Restorer.
func NewRestorer(snapshots *Service, pools *pool.Manager, hardware *hardware.Service, capacity *capacity.Service, storage *storage.Service,
	power *guests.Power,
) *Restorer {
	return &Restorer{Base: snapshots.Base, snapshots: snapshots, pools: pools, hardware: hardware, capacity: capacity, storage: storage, power: power}
}

// RestoreSnapshot reverts a guest to the named snapshot.
func (r *Restorer) RestoreSnapshot(ctx context.Context, vmName, snapshotName string, options api.RestoreOptions,
	progress func(api.SnapshotProgress),
) (api.SnapshotProgress, error) {
	return r.restoreUnless(ctx, vmName, snapshotName, options, progress, guest.Locked, guest.InTransition)
}

// restoreUnless reverts a guest unless one of the conflicts applies.
func (r *Restorer) restoreUnless(ctx context.Context, vmName, snapshotName string, options api.RestoreOptions,
	progress func(api.SnapshotProgress), conflicts ...guest.Conflict,
) (work api.SnapshotProgress, err error) {
	g, err := r.OwnedGuest(vmName)
	if err != nil {
		return work, err
	}
	snap, err := r.snapshots.find(ctx, vmName, snapshotName)
	if err != nil {
		return work, err
	}
	if err := r.capacity.CheckNodeAcceptsGuests("restore", g.Name()); err != nil {
		return work, err
	}

	command := guest.Command{Kind: operation.Restore, Params: operation.RestoreParams{Snapshot: snap.Name}, Attempt: "restore", RefuseIf: conflicts}
	err = g.Do(ctx, command, func(ctx context.Context, op *guest.Operation) (err error) {
		work, err = r.revert(ctx, g, op, snap, options, progress)
		return err
	})
	return work, err
}

// revert checks that the guest can have a snapshot's state, saves its present one, and restores the snapshot.
func (r *Restorer) revert(ctx context.Context, g *guest.Guest, op *guest.Operation, snap storedSnapshot, options api.RestoreOptions,
	progress func(api.SnapshotProgress),
) (work api.SnapshotProgress, err error) {
	params := operation.RestoreParams{Snapshot: snap.Name} // the name that the user knows, even if the snapshot is salvaged
	if g.Gate.CheckHeld() != nil {
		return work, api.Errorf(api.Unsafe, "restore %s: it has gone to another site, whose disks replace these when it returns", g.Name()).
			WithHint("Bring it back first, with `vmctl dr move`, or restore it under another name.")
	}
	var lost []api.LostRange
	if options.AcceptLoss {
		snap, lost, err = r.snapshots.salvage(ctx, snap, options.Force)
		if err != nil {
			return work, snapshotError("restore "+g.Name(), err)
		}
	}
	snap.Snapshot = Resized(snap.Snapshot, options.GuestSize)
	resumes := snap.Memory && !options.NoMemory && !g.Spec().Template
	if !resumes {
		snap.Spec.Attachments = nil // a guest that boots could mount them instead of its own disks
	}
	if keys := specs.ChangedKeys(g.Spec(), restoredSpec(g.Spec(), snap.Spec)); len(specs.Differences(g.Spec(), restoredSpec(g.Spec(), snap.Spec))) > 0 {
		effect := fmt.Sprintf("restore %s: snapshot %s would undo changes of its settings (%s)", g.Name(), snap.Name, strings.Join(keys, ", "))
		if err := api.RequireAdmin(ctx, effect); err != nil {
			return work, err
		}
	}
	if err := r.hardware.CheckHostNetwork("restore "+g.Name(), snap.Spec, options.Force); err != nil {
		return work, err
	}
	if missing := r.hardware.MissingDevices(g.Spec()); missing != "" && (resumes || g.ShouldRun()) {
		return work, api.Errorf(api.Conflict, "restore %s: it would not start afterwards: %s", g.Name(), missing).
			WithHint("Nothing was changed. Plug the device in, or stop the guest and restore with --no-memory.")
	}
	if resumes && !slices.Equal(restoredSpec(g.Spec(), snap.Spec).DeviceHardware(), snap.Spec.DeviceHardware()) {
		return work, api.Errorf(api.Conflict, "restore %s: it has devices that the memory of snapshot %s does not know", g.Name(), snap.Name).
			WithHint("Restore with --no-memory, which boots the guest.")
	}
	target := snap.Snapshot
	if err := r.hardware.CheckVhostRestorable(restoredSpec(g.Spec(), target.Spec), g.Spec()); err != nil {
		if resumes {
			return work, err
		}
		target.Spec.Vhost = nil // a guest that boots can do without it
	}
	if resumes && !g.ShouldRun() { // check the memory now, because a start that is refused later would leave the restore half done
		if err := r.capacity.CheckMemoryToStart("restore", restoredSpec(g.Spec(), snap.Spec)); err != nil {
			return work, api.AsError(err).WithHint("Nothing was changed. Stop another guest, or restore only the disks with --no-memory.")
		}
	}
	params.Starts = resumes
	op.Plan(params)
	if err := op.Store(); err != nil {
		return work, err
	}
	work = api.SnapshotProgress{VM: g.Name(), Snapshot: snap.Name, Phase: api.SnapshotRestoring, Lost: lost}
	if !options.DiscardCurrent {
		saved, warnings, err := r.snapshots.take(ctx, g, api.SnapshotOptions{Description: "before " + snap.Name + " was restored"}, "before-restore-", progress)
		if err != nil {
			return work, snapshotError(fmt.Sprintf("restore %s: snapshot its current state", g.Name()), err)
		}
		work.Kept, work.Warnings = saved.Name, warnings
	}
	current := g.Spec()
	if err := errors.Join(snap.CheckDisksMatchSpec(), r.hardware.CheckRestorable(ctx, restoredSpec(current, target.Spec), current)); err != nil {
		return work, err
	}
	to, err := planDisks(g, target)
	if err != nil {
		return work, snapshotError("restore "+g.Name(), err)
	}
	for _, dir := range to.directories() {
		if err := r.checkRestoreSpace(g, dir, to.spaceNeeded(dir, snap.Snapshot), options.Force); err != nil {
			return work, err
		}
	}
	if snap, err = r.snapshots.fetch(ctx, snap); err != nil {
		return work, snapshotError("restore "+g.Name(), err)
	}
	if err := r.restore(ctx, g, snap, to, resumes, &work, progress); err != nil {
		return work, snapshotError(fmt.Sprintf("restore %s from snapshot %s", g.Name(), snap.Name), err)
	}
	if resumes || g.ShouldRun() {
		work.Phase = api.SnapshotStarting
		progress(work)
		err = op.Step(ctx, func() error { return r.startRestored(ctx, g, resumes, &work) })
		if err != nil {
			return work, err
		}
	}
	if g.State().Machine() == nil { // for a running guest, the old disk files are deleted in the background
		g.Primary.Relocator.RemoveLeftoverFiles()
	}
	work.Phase, work.Progress = api.SnapshotDone, 1
	return work, nil
}

// startRestored starts the guest, unless a user has stopped it since the restore began. It must be called within a step.
func (r *Restorer) startRestored(ctx context.Context, g *guest.Guest, resumes bool, work *api.SnapshotProgress) error {
	wanted := g.ShouldRun()
	if !wanted && !g.OwnedOperations().Starts(operation.Restore) {
		work.Warnings = append(work.Warnings, fmt.Sprintf("the guest was stopped during the restore; start it with `vmctl vm start %s`", g.Name()))
		return nil
	}

	err := r.power.StartGuest(ctx, g, wanted)
	if err != nil {
		return err
	}

	m := g.State().Machine()
	work.Resumed = m != nil && m.RestoredFromSnapshot
	if resumes && !work.Resumed {
		work.Warnings = append(work.Warnings, fmt.Sprintf("the guest boots from the disks of the snapshot, "+
			"because its memory could not be used: see `vmctl events --vm %s`", g.Name()))
	}
	return nil
}

// checkRestoreSpace fails if the restore, which writes up to need bytes to dir, would use the free
// space that is reserved for running guests. force skips the check.
func (r *Restorer) checkRestoreSpace(g *guest.Guest, dir string, need int64, force bool) error {
	free, total, err := disk.FileSystemSpace(dir)
	if err != nil || force || free-need >= snapshot.ReservedFreeBytes(total) {
		return err
	}
	return api.Errorf(api.Unsafe, "restore %s: the snapshot needs up to %v in addition to the current disks, and node %s has %v free in %s",
		g.Name(), specs.Size(need)/specs.MiB*specs.MiB, r.Node, specs.Size(free)/specs.MiB*specs.MiB, dir).
		WithHint("Free some space, or use --force to try anyway.")
}

// restoredSpec returns a guest's spec after a restore. The hardware comes from the snapshot, while
// the name, protection and other management settings keep their current values.
func restoredSpec(current, spec specs.Spec) specs.Spec {
	spec = records.WithSettingsOf(spec, current)
	// The guest keeps its devices, because those of the snapshot may belong to other guests by now.
	spec.Devices = current.WithPortsOf(spec).Devices
	spec.Disks = slices.Clone(spec.Disks)
	for i, d := range spec.Disks { // a disk is restored to where it is now
		var now specs.Disk
		if at := slices.IndexFunc(current.Disks, func(o specs.Disk) bool { return o.Name == d.Name }); at >= 0 {
			now = current.Disks[at]
		}
		if d.IsShared() || now.IsShared() {
			d.Pool, d.ReplicaPool, d.Volume, d.Format = now.Pool, now.ReplicaPool, now.Volume, specs.FormatRaw
			if d.Path != "" {
				d.Path, d.Size = "", now.Size
			}
			spec.Disks[i] = d
		}
	}
	spec.CDROMs = specs.WithoutCDMedia(spec.CDROMs)
	copy(spec.CDROMs, current.CDROMs) // keep the CDs that are inserted now, because snapshots do not include CD images
	return spec
}

// restore writes the snapshot's disks next to the guest's current disks, then switches the guest
// over to them.
func (r *Restorer) restore(ctx context.Context, g *guest.Guest, snap storedSnapshot, to diskPlan, resumes bool, work *api.SnapshotProgress,
	progress func(api.SnapshotProgress),
) error {
	plan := to.plan
	plan.Snapshot, plan.Name, plan.From, plan.Memory = snap.Key, snap.Name, snap.SelfAndAncestorIDs(), resumes
	return g.Primary.Relocator.CreateFilesWithCleanup(ctx, to.paths(), func(ctx context.Context) error {
		ctx, cancel := context.WithCancelCause(ctx)
		defer cancel(nil)
		for _, dir := range to.directories() {
			defer watchSpace(ctx, dir, cancel)()
		}
		if err := r.writeDisks(ctx, g.ID, snap, to.raw, work, progress); err != nil {
			return causeOr(ctx, err)
		}
		if err := to.finish(ctx, disk.QEMUImg{Path: r.hardware.Host.QEMUImg}); err != nil {
			return causeOr(ctx, err)
		}
		work.Warnings = append(work.Warnings, to.warnings...)
		return g.Step(func() error {
			if err := g.RefuseIf(ctx, "restore", guest.InTransition); err != nil {
				return err
			}
			return g.Restorer.Restore(ctx, plan)
		})
	})
}

// RollBackCrashedGuest resumes a crashed guest from its newest snapshot with memory. If takenBefore
// is not zero, the snapshot must be older than that time. The crashed state is saved as a snapshot
// first. If the rollback fails, the guest boots instead.
func (r *Restorer) RollBackCrashedGuest(ctx context.Context, uuid string, takenBefore time.Time) {
	g := r.Guests.Get(uuid)
	if g == nil {
		return
	}
	name, err := r.rollbackSnapshot(ctx, uuid, g.State().Record().Snapshots, takenBefore)
	if err == nil {
		// The guest's own settings ask for this rollback, so its lock does not apply.
		_, err = r.restoreUnless(ctx, uuid, name, api.RestoreOptions{}, func(api.SnapshotProgress) {}, guest.InTransition)
	}
	if err != nil {
		text := fmt.Sprintf("%s boots after its crash, because it cannot resume from a snapshot: %s", g.Name(), events.JoinLines(err.Error()))
		r.Journal.Record(events.Warning, "snapshot-booted", g.Name(), text)
		g.ClearStartDelay()
	}
}

// rollbackSnapshot returns the ID of the guest's newest snapshot with memory. It skips snapshots of
// states that the user has left behind by reverting to an earlier snapshot. ancestors lists the
// snapshots from which the guest's current state descends.
func (r *Restorer) rollbackSnapshot(ctx context.Context, uuid string, ancestors []string, before time.Time) (string, error) {
	list, err := r.snapshots.listForGuest(ctx, uuid)
	if err != nil {
		return "", err
	}
	skip := abandonedSnapshots(list, ancestors)
	list = slices.DeleteFunc(list, func(snap storedSnapshot) bool {
		return !snap.Memory || skip[snap.ID] || !before.IsZero() && !snap.Time.Before(before)
	})
	for _, snap := range slices.Backward(list) { // a descendant is newer, whatever a wrong clock has made of the dates
		if !slices.ContainsFunc(list, func(other storedSnapshot) bool { return slices.Contains(other.Before, snap.ID) }) {
			return snap.ID, nil
		}
	}
	return "", api.Errorf(api.NotFound, "no usable snapshot includes its memory")
}

// preRestoreNamePattern matches the names of the snapshots that a restore takes automatically.
var preRestoreNamePattern = regexp.MustCompile(`^before-restore-\d{8}-\d{6}(-\d+)?$`)

// abandonedSnapshots returns the IDs of the snapshots that the user has left behind by reverting
// the guest to an earlier snapshot. Each revert first takes an automatic snapshot. That snapshot is
// abandoned, and so are its ancestors, except those in ancestors, the guest's current lineage.
// ancestors alone cannot decide, because it may be stale after a failover.
func abandonedSnapshots(list []storedSnapshot, ancestors []string) map[string]bool {
	ids := map[string]bool{}
	for _, snap := range list {
		if !preRestoreNamePattern.MatchString(snap.Name) {
			continue
		}
		ids[snap.ID] = true
		for _, id := range snap.Before {
			if len(ancestors) > 0 && !slices.Contains(ancestors, id) {
				ids[id] = true
			}
		}
	}
	return ids
}
