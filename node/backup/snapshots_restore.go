package backup

import (
	"context"
	"errors"
	"fmt"
	"os"
	"sync/atomic"

	"vmctl/node/api"
	"vmctl/node/guest"
	"vmctl/node/records"
	"vmctl/node/task"
	"vmctl/snapshot"
	"vmctl/vm"
	"vmctl/vm/disk"
)

// RestoreSnapshot implements api.Snapshotter.
func (s *Snapshots) RestoreSnapshot(ctx context.Context, vmName, name string, options api.RestoreOptions, tell func(api.SnapshotWork)) (work api.SnapshotWork, err error) {
	g, err := s.Commands.Own(vmName)
	if err != nil {
		return work, err
	}
	one, err := s.named(ctx, vmName, name)
	if err != nil {
		return work, err
	}
	if err := s.Commands.Refuses("restore", g.Name()); err != nil {
		return work, err
	}
	if !g.Protect.Moves.Begin() {
		return work, busyDisks("restore", g)
	}
	defer g.Protect.Moves.End()
	if err := s.Commands.Settled(ctx, g, "restore"); err != nil {
		return work, err
	}
	if err := s.Commands.Equipped("restore "+g.Name(), one.Spec, options.Force); err != nil {
		return work, err
	}
	resumes := one.Memory && !options.NoMemory
	if resumes && one.Spec.UsesVhost() && g.Spec().Protection.Level == vm.ProtectFT {
		return work, api.Errorf(api.Conflict, "restore %s: snapshot %s was taken with vhost-net, which protection ft rules out", g.Name(), one.Name).
			WithHint("Nothing was changed. Set --protection resume first, or restore only the disks with --no-memory.")
	}
	if resumes && !g.IsWanted() { // a refused start would leave the restore half done
		if err := s.Commands.HasMemory("restore", restored(g.Spec(), one.Spec)); err != nil {
			return work, api.AsError(err).WithHint("Nothing was changed. Stop another guest, or restore only the disks with --no-memory.")
		}
	}
	work = api.SnapshotWork{VM: g.Name(), Snapshot: one.Name, Phase: api.SnapshotRestoring}
	if !options.DiscardCurrent {
		kept, warnings, err := s.take(ctx, g, api.SnapshotOptions{Description: "before " + one.Name + " was restored"}, "before-restore-", tell)
		if err != nil {
			return work, snapshotError(fmt.Sprintf("restore %s: keep it as it is", g.Name()), err)
		}
		work.Kept, work.Warnings = kept.Name, warnings
	}
	now := g.Spec()
	if err := errors.Join(one.Whole(), s.Commands.Fits(ctx, restored(now, one.Spec), now)); err != nil {
		return work, err
	}
	to, err := place(g, one.Snapshot)
	if err != nil {
		return work, snapshotError("restore "+g.Name(), err)
	}
	for _, dir := range to.directories() {
		if err := s.room(g, dir, to.needs(dir, one.Snapshot), options.Force); err != nil {
			return work, err
		}
	}
	if one, err = s.fetch(ctx, one); err != nil {
		return work, snapshotError("restore "+g.Name(), err)
	}
	wanted := g.IsWanted()
	if err := s.restore(ctx, g, one, to, resumes, &work, tell); err != nil {
		return work, snapshotError(fmt.Sprintf("restore %s from snapshot %s", g.Name(), one.Name), err)
	}
	if resumes || wanted {
		work.Phase = api.SnapshotStarting
		tell(work)
		if err := s.Commands.Run(ctx, g, wanted); err != nil {
			return work, err
		}
		m := g.Now().Machine
		work.Resumed = m != nil && m.Restored
	}
	if g.Now().Machine == nil { // a running guest cleans up in the background
		g.Protect.Moves.Sweep()
	}
	if resumes && !work.Resumed {
		work.Warnings = append(work.Warnings, fmt.Sprintf("the guest boots from the disks of the snapshot, because its memory could not be used: see `vmctl events --vm %s`", g.Name()))
	}
	work.Phase, work.Progress = api.SnapshotDone, 1
	return work, nil
}

// checkRestoreSpace fails if writing need bytes to dir would use up the free space reserve, unless
// force is set.
func (s *Snapshots) room(g *guest.Guest, dir string, need int64, force bool) error {
	free, total, err := disk.Space(dir)
	if err != nil || force || free-need >= snapshot.Spare(total) {
		return err
	}
	return api.Errorf(api.Unsafe, "restore %s: the snapshot takes up to %v beside the guest as it is, and node %s has %v free in %s", g.Name(), vm.Size(need)/vm.MiB*vm.MiB, s.Commands.Node, vm.Size(free)/vm.MiB*vm.MiB, dir).
		WithHint("Free some space, or give --force to try it all the same.")
}

// restoredSpec returns a guest's spec after a restore. The hardware comes from the snapshot, while
// the name, protection and other management settings keep their current values.
func restored(now, then vm.Spec) vm.Spec {
	then.Name, then.Protection, then.Restart, then.Isolation = now.Name, now.Protection, now.Restart, now.Isolation
	then.Recovery, then.Autostart, then.Standby, then.Limits = now.Recovery, now.Autostart, now.Standby, now.Limits
	if then.Protection.Level == vm.ProtectFT && then.UsesVhost() {
		then.Vhost = nil
	}
	then.CDROMs = vm.Empty(then.CDROMs)
	copy(then.CDROMs, now.CDROMs) // snapshots do not include CD images
	return then
}

// restore writes the snapshot's disks next to the guest's current disks, then switches the guest
// over to them.
func (s *Snapshots) restore(ctx context.Context, g *guest.Guest, one kept, to placement, resumes bool, work *api.SnapshotWork, tell func(api.SnapshotWork)) error {
	plan := to.plan
	plan.Snapshot, plan.Name, plan.From, plan.Memory = one.Key, one.Name, one.From(), resumes
	return g.Protect.Moves.Beside(ctx, to.paths(), func(ctx context.Context) error {
		ctx, cancel := context.WithCancelCause(ctx)
		defer cancel(nil)
		for _, dir := range to.directories() {
			defer watchSpace(ctx, dir, cancel)()
		}
		if err := s.writeDisks(ctx, one, to.raw, work, tell); err != nil {
			return because(ctx, err)
		}
		if err := to.finish(ctx, disk.Tool{Path: s.Commands.Host.QEMUImg}); err != nil {
			return because(ctx, err)
		}
		work.Warnings = append(work.Warnings, to.warnings...)
		g.Op.Lock()
		defer g.Op.Unlock()
		if err := s.Commands.Settled(ctx, g, "restore"); err != nil {
			return err
		}
		return (guest.Restoring{Guest: g}).From(ctx, plan)
	})
}

// writeDisks creates the files and durably writes the snapshot's disks to them.
func (s *Snapshots) writeDisks(ctx context.Context, one kept, files []records.MovedDisk, work *api.SnapshotWork, tell func(api.SnapshotWork)) error {
	for i, d := range one.Disks {
		request := disk.Request{Path: files[i].Path, Format: files[i].Format, Size: d.Size}
		for _, spec := range one.Spec.Disks {
			request.Preallocate = request.Preallocate || spec.Name == d.Name && spec.Preallocate
		}
		if err := (disk.Tool{Path: s.Commands.Host.QEMUImg}).Create(ctx, request); err != nil {
			return err
		}
	}
	return s.fillDisks(ctx, one, files, work, tell)
}

// fillDisks writes the snapshot's disks to existing raw files, which must have the right sizes and
// contain only zeroes.
func (s *Snapshots) fillDisks(ctx context.Context, one kept, files []records.MovedDisk, work *api.SnapshotWork, tell func(api.SnapshotWork)) error {
	work.TotalBytes = 0
	for _, d := range one.Disks {
		size, err := one.shelf.DataSize(ctx, one.Key, d.Name)
		if err != nil {
			return err
		}
		work.TotalBytes += size
	}
	var done atomic.Int64
	tell(*work)
	said := *work
	defer task.Start(ctx, func(ctx context.Context) {
		task.Every(ctx, tellEvery, func() {
			said.DoneBytes, said.Progress = done.Load(), float64(done.Load())/float64(max(said.TotalBytes, 1))
			tell(said)
		})
	})()
	for i, d := range one.Disks {
		file, err := os.OpenFile(files[i].Path, os.O_WRONLY, 0)
		if err != nil {
			return err
		}
		err = one.shelf.Disk(ctx, one.Key, d.Name, snapshot.Bounded(file, d.Size), func(n int) { done.Add(int64(n)) })
		if err == nil {
			err = file.Sync()
		}
		if err = errors.Join(err, file.Close()); err != nil {
			return err
		}
	}
	work.DoneBytes = done.Load()
	return nil
}
