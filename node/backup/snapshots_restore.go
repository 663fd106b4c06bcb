package backup

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"

	"vmctl/node/api"
	"vmctl/node/guest"
	"vmctl/node/records"
	"vmctl/node/task"
	"vmctl/snapshot"
	"vmctl/vm"
	"vmctl/vm/disk"
)

// RestoreSnapshot reverts a guest to the named snapshot.
func (s *SnapshotManager) RestoreSnapshot(ctx context.Context, vmName, snapshotName string, options api.RestoreOptions, progress func(api.SnapshotProgress)) (work api.SnapshotProgress, err error) {
	g, err := s.OwnedGuest(vmName)
	if err != nil {
		return work, err
	}
	snap, err := s.find(ctx, vmName, snapshotName)
	if err != nil {
		return work, err
	}
	if err := s.capacity.CheckNodeAcceptsGuests("restore", g.Name()); err != nil {
		return work, err
	}
	if !g.TryReserveDisks() {
		return work, disksBusyError("restore", g)
	}
	defer g.ReleaseDisks()
	g.AwaitMigrationFinalized(ctx)
	if err := g.RefuseIf(ctx, "restore", guest.InTransition); err != nil {
		return work, err
	}
	if err := s.hardware.CheckHostNetwork("restore "+g.Name(), snap.Spec, options.Force); err != nil {
		return work, err
	}
	resumes := snap.Memory && !options.NoMemory && !g.Spec().Template
	if missing := s.hardware.MissingDevices(g.Spec()); missing != "" && (resumes || g.ShouldRun()) {
		return work, api.Errorf(api.Conflict, "restore %s: it would not start afterwards: %s", g.Name(), missing).
			WithHint("Nothing was changed. Plug the device in, or stop the guest and restore with --no-memory.")
	}
	if resumes && !slices.Equal(restoredSpec(g.Spec(), snap.Spec).DeviceHardware(), snap.Spec.DeviceHardware()) {
		return work, api.Errorf(api.Conflict, "restore %s: it has devices that the memory of snapshot %s does not know", g.Name(), snap.Name).WithHint("Restore with --no-memory, which boots the guest.")
	}
	target := snap.Snapshot
	if err := s.hardware.CheckVhostRestorable(restoredSpec(g.Spec(), target.Spec), g.Spec()); err != nil {
		if resumes {
			return work, err
		}
		target.Spec.Vhost = nil // a guest that boots can do without it
	}
	if resumes && !g.ShouldRun() { // check the memory now, because a start that is refused later would leave the restore half done
		if err := s.capacity.CheckMemoryToStart("restore", restoredSpec(g.Spec(), snap.Spec)); err != nil {
			return work, api.AsError(err).WithHint("Nothing was changed. Stop another guest, or restore only the disks with --no-memory.")
		}
	}
	work = api.SnapshotProgress{VM: g.Name(), Snapshot: snap.Name, Phase: api.SnapshotRestoring}
	if !options.DiscardCurrent {
		saved, warnings, err := s.take(ctx, g, api.SnapshotOptions{Description: "before " + snap.Name + " was restored"}, "before-restore-", progress)
		if err != nil {
			return work, snapshotError(fmt.Sprintf("restore %s: snapshot its current state", g.Name()), err)
		}
		work.Kept, work.Warnings = saved.Name, warnings
	}
	current := g.Spec()
	if err := errors.Join(snap.CheckDisksMatchSpec(), s.hardware.CheckHardwareRestorable(ctx, restoredSpec(current, target.Spec), current)); err != nil {
		return work, err
	}
	to, err := planPlacement(g, target)
	if err != nil {
		return work, snapshotError("restore "+g.Name(), err)
	}
	for _, dir := range to.directories() {
		if err := s.checkRestoreSpace(g, dir, to.spaceNeeded(dir, snap.Snapshot), options.Force); err != nil {
			return work, err
		}
	}
	if snap, err = s.fetch(ctx, snap); err != nil {
		return work, snapshotError("restore "+g.Name(), err)
	}
	wanted := g.ShouldRun()
	if err := s.restore(ctx, g, snap, to, resumes, &work, progress); err != nil {
		return work, snapshotError(fmt.Sprintf("restore %s from snapshot %s", g.Name(), snap.Name), err)
	}
	if resumes || wanted {
		work.Phase = api.SnapshotStarting
		progress(work)
		if err := s.power.StartGuest(ctx, g, wanted); err != nil {
			return work, err
		}
		m := g.State().Machine()
		work.Resumed = m != nil && m.RestoredFromSnapshot
	}
	if g.State().Machine() == nil { // for a running guest, the old disk files are deleted in the background
		g.Primary.Relocator.RemoveLeftoverFiles()
	}
	if resumes && !work.Resumed {
		work.Warnings = append(work.Warnings, fmt.Sprintf("the guest boots from the disks of the snapshot, because its memory could not be used: see `vmctl events --vm %s`", g.Name()))
	}
	work.Phase, work.Progress = api.SnapshotDone, 1
	return work, nil
}

// checkRestoreSpace fails if the restore, which writes up to need bytes to dir, would use the free
// space that is reserved for running guests. force skips the check.
func (s *SnapshotManager) checkRestoreSpace(g *guest.Guest, dir string, need int64, force bool) error {
	free, total, err := disk.FileSystemSpace(dir)
	if err != nil || force || free-need >= snapshot.ReservedFreeBytes(total) {
		return err
	}
	return api.Errorf(api.Unsafe, "restore %s: the snapshot needs up to %v in addition to the current disks, and node %s has %v free in %s", g.Name(), vm.Size(need)/vm.MiB*vm.MiB, s.Node, vm.Size(free)/vm.MiB*vm.MiB, dir).
		WithHint("Free some space, or use --force to try anyway.")
}

// restoredSpec returns a guest's spec after a restore. The hardware comes from the snapshot, while
// the name, protection and other management settings keep their current values.
func restoredSpec(current, spec vm.Spec) vm.Spec {
	spec.Name, spec.Protection, spec.Restart, spec.Isolation = current.Name, current.Protection, current.Restart, current.Isolation
	spec.Recovery, spec.Autostart, spec.Standby, spec.Limits = current.Recovery, current.Autostart, current.Standby, current.Limits
	spec.OriginalName, spec.Description, spec.Labels, spec.Template = current.OriginalName, current.Description, current.Labels, current.Template
	// The guest keeps its devices, because those of the snapshot may belong to other guests by now.
	spec.Devices = current.WithPortsOf(spec).Devices
	spec.Disks = slices.Clone(spec.Disks)
	for i, d := range spec.Disks { // a disk is restored to where it is now
		var now vm.Disk
		if at := slices.IndexFunc(current.Disks, func(o vm.Disk) bool { return o.Name == d.Name }); at >= 0 {
			now = current.Disks[at]
		}
		if d.IsShared() || now.IsShared() {
			d.Pool, d.ReplicaPool, d.Volume, d.Format = now.Pool, now.ReplicaPool, now.Volume, vm.FormatRaw
			if d.Path != "" {
				d.Path, d.Size = "", now.Size
			}
			spec.Disks[i] = d
		}
	}
	spec.CDROMs = vm.WithoutCDMedia(spec.CDROMs)
	copy(spec.CDROMs, current.CDROMs) // keep the CDs that are inserted now, because snapshots do not include CD images
	return spec
}

// restore writes the snapshot's disks next to the guest's current disks, then switches the guest
// over to them.
func (s *SnapshotManager) restore(ctx context.Context, g *guest.Guest, snap storedSnapshot, to placement, resumes bool, work *api.SnapshotProgress, progress func(api.SnapshotProgress)) error {
	plan := to.plan
	plan.Snapshot, plan.Name, plan.From, plan.Memory = snap.Key, snap.Name, snap.SelfAndAncestorIDs(), resumes
	return g.Primary.Relocator.CreateFilesWithCleanup(ctx, to.paths(), func(ctx context.Context) error {
		ctx, cancel := context.WithCancelCause(ctx)
		defer cancel(nil)
		for _, dir := range to.directories() {
			defer watchSpace(ctx, dir, cancel)()
		}
		if err := s.writeDisks(ctx, g.ID, snap, to.raw, work, progress); err != nil {
			return causeOr(ctx, err)
		}
		if err := to.finish(ctx, disk.QEMUImg{Path: s.hardware.Host.QEMUImg}); err != nil {
			return causeOr(ctx, err)
		}
		work.Warnings = append(work.Warnings, to.warnings...)
		g.BeginOperation()
		defer g.EndOperation()
		if err := g.RefuseIf(ctx, "restore", guest.InTransition); err != nil {
			return err
		}
		return (guest.SnapshotRestorer{Guest: g}).Restore(ctx, plan)
	})
}

// writeDisks creates the files and durably writes the snapshot's disks to them.
func (s *SnapshotManager) writeDisks(ctx context.Context, guestID string, snap storedSnapshot, files []records.RelocatedDisk, work *api.SnapshotProgress, progress func(api.SnapshotProgress)) error {
	for i, d := range snap.Disks {
		request := disk.CreateOptions{Path: files[i].Path, Format: files[i].Format, Size: d.Size}
		if disk.IsThinVolume(request.Path) { // the snapshot may be from before the disk moved there
			request.Size = s.storage.RoundedSize(guestID, d.Size, s.pools.Of(request.Path), vm.LocalPool)
		}
		for _, spec := range snap.Spec.Disks {
			request.Preallocate = request.Preallocate || spec.Name == d.Name && spec.Preallocate
		}
		if err := (disk.QEMUImg{Path: s.hardware.Host.QEMUImg}).Create(ctx, request); err != nil {
			return err
		}
	}
	return s.fillDisks(ctx, snap, files, work, progress)
}

// fillDisks writes the snapshot's disks to existing raw files, which must have the right sizes and
// contain only zeroes.
func (s *SnapshotManager) fillDisks(ctx context.Context, snap storedSnapshot, files []records.RelocatedDisk, work *api.SnapshotProgress, progress func(api.SnapshotProgress)) error {
	work.TotalBytes = 0
	for _, d := range snap.Disks {
		size, err := snap.store.DiskDataSize(ctx, snap.Key, d.Name)
		if err != nil {
			return err
		}
		work.TotalBytes += size
	}
	var done atomic.Int64
	progress(*work)
	update := *work
	defer task.Start(ctx, func(ctx context.Context) {
		task.Every(ctx, progressInterval, func() {
			update.DoneBytes, update.Progress = done.Load(), float64(done.Load())/float64(max(update.TotalBytes, 1))
			progress(update)
		})
	})()
	for i, d := range snap.Disks {
		file, err := disk.OpenWriter(ctx, files[i].Path)
		if err != nil {
			return err
		}
		err = snap.store.RestoreDisk(ctx, snap.Key, d.Name, snapshot.LimitRestoreTargetSize(file, d.Size), func(n int) { done.Add(int64(n)) })

		if err = errors.Join(err, file.Close()); err != nil {
			return err
		}
	}
	work.DoneBytes = done.Load()
	return nil
}
