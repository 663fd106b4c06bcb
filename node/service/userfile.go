package service

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"time"

	"golang.org/x/sys/unix"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/records"
	"vmctl/node/replication"
	"vmctl/node/state"
	"vmctl/node/task"
	"vmctl/vm"
	"vmctl/vm/disk"
)

const (
	returnPollInterval  = 250 * time.Millisecond // time between scans for disks to copy back to the user's files (path=)
	returnRetryInterval = time.Minute            // wait after a failed attempt to copy a disk back
	returnTimeout       = 10 * time.Second       // how long a migration waits for its disks to be copied back
)

// shownSpec returns the spec as users see it. If a disk's data is currently not in the file that
// the user supplied (path=), the disk appears without its path, so that the spec never names a file
// that the guest does not use. The stored spec keeps the path, because the data is later copied
// back there.
func shownSpec(g *guest.Guest) vm.Spec {
	now := g.State()
	spec := now.Record().Spec
	spec.Disks = slices.Clone(spec.Disks)
	for i, d := range spec.Disks {
		if d.Path == "" {
			continue
		}
		if file := g.DiskFile(d); now.IsOwner() && file.Path != d.Path {
			d.Path, d.Format, d.Size = "", file.Format, vm.Size(disk.VirtualSize(file.Path, file.Format))
		} else if _, here := now.LocalState().UserSuppliedDiskFile(d.Name); here && !now.IsOwner() && now.Owner() != "" {
			d.Path, d.Format, d.Size = "", vm.FormatRaw, vm.Size(disk.VirtualSize(d.Path, d.Format))
		}
		spec.Disks[i] = d
	}
	return spec
}

// storedDisks undoes shownSpec for a spec that the user has edited. shownSpec hides the path of
// some disks. If the user left a disk's name, path, format and size as they were shown, the disk
// gets its stored path, format and size back.
func storedDisks(changed, shown, stored []vm.Disk) []vm.Disk {
	changed = slices.Clone(changed)
	for i, d := range changed[:min(len(changed), len(shown), len(stored))] {
		if was := shown[i]; d.Name == was.Name && d.Path == was.Path && d.Format == was.Format && d.Size == was.Size {
			changed[i].Path, changed[i].Format, changed[i].Size = stored[i].Path, stored[i].Format, stored[i].Size
		}
	}
	return changed
}

// diskFiles lists the files that a guest of this node uses.
func diskFiles(g *guest.Guest) (files []api.DiskFile) {
	now := g.State()
	for _, d := range now.Record().Spec.Disks {
		file := g.DiskFile(d)
		user, _ := now.LocalState().UserSuppliedDiskFile(d.Name)
		files = append(files, api.DiskFile{
			Name: d.Name, Path: file.Path, Format: file.Format, Displaced: d.Path != "" && file.Path != d.Path, Returning: user.Outdated, Shared: d.IsShared(),
		})
	}
	return files
}

// dueToReturn returns the index of a disk that can be copied back to the user's file now, or -1.
func dueToReturn(now state.State) int {
	busy := now.Record().Migration != nil || now.PendingFailover() != nil || now.LocalState().PostCopy != nil || now.PendingRestore() != nil || now.MigratingOffline() || now.InPlannedStop() || now.Starting()
	if len(now.LocalState().UserFiles) == 0 || !now.IsOwner() || now.Removed() || !now.CheckedForLeftoverQEMU() || !now.HasLease() || busy || now.ShouldRun() != now.IsRunning() {
		return -1
	}
	return slices.IndexFunc(now.Record().Spec.Disks, func(d vm.Disk) bool {
		f, _ := now.LocalState().UserSuppliedDiskFile(d.Name)
		return f.Outdated && f.Path == d.Path
	})
}

// RunCopyBackToUserFiles copies path= disks back to the user's files after their guests have
// returned to this node, until ctx is done.
func (d *DiskMover) RunCopyBackToUserFiles(ctx context.Context) {
	var active sync.Map // UUIDs of the guests whose disks are being copied back
	var jobs sync.WaitGroup
	defer jobs.Wait()
	task.Every(ctx, returnPollInterval, func() {
		for _, g := range d.Commands.Guests.List() {
			if dueToReturn(g.State()) < 0 {
				continue
			}
			if _, busy := active.LoadOrStore(g.ID, true); busy {
				continue
			}
			jobs.Go(func() {
				defer active.Delete(g.ID)
				if err := d.returnDisk(ctx, g); err != nil {
					d.Commands.Journal.RecordThrottled(events.Warning, "disk-displaced", g.Name(), events.JoinLines(err.Error())+"; vmctl tries again")
					task.Sleep(ctx, returnRetryInterval)
				}
			})
		}
	})
}

// returnDisk copies one of the guest's disks back to the file that the user supplied (path=). It
// returns nil if a user's command cancels the copy.
func (d *DiskMover) returnDisk(ctx context.Context, g *guest.Guest) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	if !g.OpLock.TryLock() {
		return nil
	}
	now := g.State()
	i := dueToReturn(now)
	begun := i >= 0 && g.Primary.Relocator.TryReserveDisksPreemptibly(cancel)
	g.OpLock.Unlock() // unlock before the copy: a command may take the lock and then wait for the copy to end
	if !begun {
		return nil
	}
	defer g.Primary.Relocator.ReleaseDisks()
	diskSpec := now.Record().Spec.Disks[i]
	if !now.IsRunning() {
		g.Primary.Relocator.RemoveLeftoverFiles()
	}
	if len(g.State().LocalState().Unused) > 0 { // an earlier relocation is still being cleaned up
		return nil
	}
	if err := g.UndoUserDiskFileRenames(); err != nil {
		return err
	}
	if disk.IsHostDevice(diskSpec.Path) {
		d.Commands.Journal.Record(events.Warning, "disk-displaced", g.Name(), fmt.Sprintf("disk %s of %s stays in %s; the device %s is outdated", diskSpec.Name, g.Name(), g.DiskFile(diskSpec).Path, diskSpec.Path))
		return g.UpdateLocalState(func(p *records.LocalState) { p.ForgetUserSuppliedDiskFile(diskSpec.Name) })
	}
	if f, _ := now.LocalState().UserSuppliedDiskFile(diskSpec.Name); !f.IsSafeToOverwrite() && !disk.IsMissing(f.Path) {
		d.Commands.Journal.Record(events.Warning, "disk-displaced", g.Name(), fmt.Sprintf(
			"disk %s of %s stays in %s, because %s was changed while the guest did not use it; `vmctl vm disk move %s %s %s` returns the disk and keeps that file under another name",
			diskSpec.Name, g.Name(), g.DiskFile(diskSpec).Path, f.Path, g.Name(), diskSpec.Name, api.OriginalFile))
		return g.UpdateLocalState(func(p *records.LocalState) { p.ForgetUserSuppliedDiskFile(diskSpec.Name) })
	}
	status, relocation, err := d.planReturn(ctx, g, i, api.DiskMoveOptions{})
	if err == nil {
		_, err = d.execute(ctx, g, status, relocation, func(api.DiskMove) {})
	}
	if after := g.State(); err == nil || ctx.Err() != nil || errors.Is(err, replication.ErrGuestNoLongerStopped) || after.Machine() != now.Machine() || dueToReturn(after) < 0 {
		return nil
	}
	return fmt.Errorf("cannot return disk %s of %s to %s: %w", diskSpec.Name, g.Name(), diskSpec.Path, err)
}

// planReturn plans the copy of disk i back to the file that the user supplied (path=).
func (d *DiskMover) planReturn(ctx context.Context, g *guest.Guest, i int, options api.DiskMoveOptions) (status api.DiskMove, relocation replication.DiskRelocation, err error) {
	diskSpec := g.Spec().Disks[i]
	refuse := func(code api.Code, why any) error {
		return api.Errorf(code, "move disk %s of %s: %v", diskSpec.Name, g.Name(), why)
	}
	switch {
	case diskSpec.Path == "":
		return status, relocation, refuse(api.Usage, "it was not given with path=, so it has no original file")
	case options.Format != "" && options.Format != diskSpec.Format:
		return status, relocation, refuse(api.Usage, "its original file has the format "+diskSpec.Format)
	}
	status = api.DiskMove{VM: g.Name(), Disk: diskSpec.Name, Node: d.Commands.Node, From: g.DiskFile(diskSpec).Path, To: diskSpec.Path, Format: diskSpec.Format, State: api.DiskCopying}
	if status.From == status.To {
		status.State, status.Progress, status.Warnings = api.DiskMoved, 1, []string{"the disk is there already"}
		return status, relocation, nil
	}
	if err := d.checkReplaceable(g, diskSpec.Path); err != nil {
		return status, relocation, refuse(api.Conflict, err)
	}
	if err := g.UndoUserDiskFileRenames(); err != nil {
		return status, relocation, err
	}
	f, known := g.State().LocalState().UserSuppliedDiskFile(diskSpec.Name)
	relocation = replication.DiskRelocation{Disk: i, To: vm.DiskFile{Path: diskSpec.Path, Format: diskSpec.Format}, ToUserFile: true}
	relocation.KeepOldUserFile = !disk.IsMissing(diskSpec.Path) && (!known || !f.IsSafeToOverwrite() || disk.HasInternalSnapshots(diskSpec.Path, diskSpec.Format))
	if disk.IsMissing(diskSpec.Path) { // an interrupted attempt may have renamed the user's file with OutdatedSuffix
		relocation.KeepOldUserFile = !disk.IsMissing(disk.FollowSymlinks(diskSpec.Path) + state.OutdatedSuffix)
	}
	if err := d.admit(ctx, g, &status, &relocation, options.Force); err != nil {
		return status, relocation, err
	}
	if other := disk.BackingOrDataFile(diskSpec.Path, diskSpec.Format); other != "" {
		status.Warnings = append(status.Warnings, fmt.Sprintf("%s holds the whole disk, and does not depend on %q any more", diskSpec.Path, other))
	}
	return status, relocation, nil
}

// checkReplaceable returns an error if the file at path cannot be replaced by a disk.
func (d *DiskMover) checkReplaceable(g *guest.Guest, path string) error {
	if _, err := os.Stat(filepath.Dir(disk.FollowSymlinks(path))); err != nil {
		return fmt.Errorf("look for the directory on node %s: %w", d.Commands.Node, err)
	}
	info, err := os.Stat(path)
	switch {
	case disk.IsHostDevice(path):
		return fmt.Errorf("vmctl does not overwrite the device %s; copy the stopped guest's disk to it with `qemu-img convert -n`, and attach it again", path)
	case errors.Is(err, os.ErrNotExist):
		return nil
	case err != nil:
		return err
	case !info.Mode().IsRegular():
		return fmt.Errorf("%s is not a regular file", path)
	}
	if other, err := disk.FindSameFile(path, d.Commands.Guests.UsedDiskPaths(g.ID)); err != nil || other != "" {
		return errors.Join(err, fmt.Errorf("%s is a disk of another guest", path))
	}
	file, err := os.Open(path)
	if err != nil {
		return err
	}
	defer file.Close()
	if errors.Is(unix.Flock(int(file.Fd()), unix.LOCK_EX|unix.LOCK_NB), unix.EWOULDBLOCK) { // the other node's replica may hold the lock, on a shared file system
		return fmt.Errorf("%s is in use by another process", path)
	}
	return disk.CheckNotMountPoint(path)
}

// retainOutdated gives a permanent name to the user's outdated file after a disk was copied back to
// its path. It returns a message with that name.
func retainOutdated(path string) string {
	name := disk.FollowSymlinks(path) + state.OutdatedSuffix
	if old := disk.UnusedPath(disk.FollowSymlinks(path) + ".old"); disk.DurableRenameNoReplace(name, old) == nil {
		name = old
	}
	return fmt.Sprintf("the file that was at %s is now %s; delete it when you do not need it", path, name)
}

// awaitReturned waits briefly for the destination to copy disks back to the user's files there. It
// returns a warning for each path= disk that is still in another file.
func (j *migrationJob) awaitReturned(ctx context.Context) (warnings []string) {
	if j.draining || !slices.ContainsFunc(j.guest.Spec().Disks, func(d vm.Disk) bool { return d.Path != "" }) {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, returnTimeout)
	defer cancel()
	peer := j.Commands.PeerClient(j.status.To)
	defer peer.Close()
	var files []api.DiskFile
	for ctx.Err() == nil {
		v, err := peer.VM(ctx, j.guest.ID)
		if err != nil {
			break
		}
		if files = v.Disks; !slices.ContainsFunc(files, func(f api.DiskFile) bool { return f.Returning }) {
			break
		}
		task.Sleep(ctx, returnPollInterval)
	}
	for _, f := range files {
		switch user, here := j.guest.State().LocalState().UserSuppliedDiskFile(f.Name); {
		case f.Returning:
			warnings = append(warnings, fmt.Sprintf("disk %s is in %s until it is copied back to the file given with path=; `vmctl vm show %s` says when that is done", f.Name, f.Path, j.status.VM))
		case here:
			warnings = append(warnings, fmt.Sprintf("disk %s is in %s on node %s; do not use %s until the guest is back on node %s", f.Name, f.Path, j.status.To, user.Path, j.status.From))
		case f.Displaced:
			warnings = append(warnings, fmt.Sprintf("disk %s is in %s on node %s, and not in the file given with path=", f.Name, f.Path, j.status.To))
		}
	}
	return warnings
}
