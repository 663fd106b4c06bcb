package disks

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
	"vmctl/node/operation"
	"vmctl/node/records"
	"vmctl/node/replication"
	"vmctl/node/state"
	"vmctl/node/task"
	"vmctl/vm"
	"vmctl/vm/disk"
	"vmctl/vm/specs"
	"vmctl/vm/wait"
)

const (
	returnPollInterval  = 250 * time.Millisecond // time between scans for disks to copy back to the user's files (path=)
	returnRetryInterval = time.Minute            // wait after a failed attempt to copy a disk back
)

// mayMoveInBackground reports whether this node owns the guest, and nothing is about to change that or its run state.
func mayMoveInBackground(now state.State) bool {
	isSettled := now.CheckedForLeftoverQEMU() && now.HasLease() && now.ShouldRun() == now.IsRunning()
	return now.IsOwner() && !now.Removed() && isSettled && now.IsSteady()
}

// dueToReturn returns the index of a disk that can be copied back to the user's file now, or -1.
func dueToReturn(now state.State) int {
	if len(now.LocalState().UserFiles) == 0 || !mayMoveInBackground(now) {
		return -1
	}
	return slices.IndexFunc(now.Record().Spec.Disks, func(d specs.Disk) bool {
		f, _ := now.LocalState().UserSuppliedDiskFile(d.Name)
		return f.Outdated && f.Path == d.Path
	})
}

// RunCopyBackToUserFiles copies path= disks back to the user's files after their guests have
// returned to this node, until ctx is done.
func (m *Mover) RunCopyBackToUserFiles(ctx context.Context) {
	var active sync.Map // UUIDs of the guests whose disks are being copied back
	var jobs sync.WaitGroup
	defer jobs.Wait()
	task.Every(ctx, returnPollInterval, func() {
		for _, g := range m.Guests.List() {
			if dueToReturn(g.State()) < 0 {
				continue
			}
			if _, busy := active.LoadOrStore(g.ID, true); busy {
				continue
			}
			jobs.Go(func() {
				defer active.Delete(g.ID)
				if err := m.returnDisk(ctx, g); err != nil {
					m.Journal.RecordThrottled(events.Warning, "disk-displaced", g.Name(), events.JoinLines(err.Error())+"; vmctl tries again")
					wait.Sleep(ctx, returnRetryInterval)
				}
			})
		}
	})
}

// returnDisk copies one of the guest's disks back to the file that the user supplied (path=). It
// returns nil if a user's command cancels the copy.
func (m *Mover) returnDisk(ctx context.Context, g *guest.Guest) error {
	err := g.Do(ctx, guest.Command{Kind: operation.ReturnDisk}, func(ctx context.Context, _ *guest.Operation) error {
		// The copy is no step, because a command's step may wait for it to end.
		var now state.State
		hasRun := g.TryStep(func() { now = g.State() })
		if !hasRun {
			return nil
		}
		return m.copyBack(ctx, g, now)
	})
	if errors.Is(err, guest.ErrBusy) {
		return nil
	}
	return err
}

// copyBack returns the disk that is due in the given state, if any.
func (m *Mover) copyBack(ctx context.Context, g *guest.Guest, now state.State) error {
	i := dueToReturn(now)
	if i < 0 {
		return nil
	}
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
		m.Journal.Record(events.Warning, "disk-displaced", g.Name(),
			fmt.Sprintf("disk %s of %s stays in %s; the device %s is outdated", diskSpec.Name, g.Name(), g.DiskFile(diskSpec).Path, diskSpec.Path))
		return g.UpdateLocalState(func(p *records.LocalState) { p.ForgetUserSuppliedDiskFile(diskSpec.Name) })
	}
	if diskSpec.NeedsFlushesIn(diskSpec.Format) && !m.canFlushWrites(g) {
		m.Journal.Record(events.Warning, "disk-displaced", g.Name(), fmt.Sprintf(
			"disk %s of %s stays in %s, because its QEMU can lose commits to a SATA disk in qcow2 format; %s is outdated",
			diskSpec.Name, g.Name(), g.DiskFile(diskSpec).Path, diskSpec.Path))
		return g.UpdateLocalState(func(p *records.LocalState) { p.ForgetUserSuppliedDiskFile(diskSpec.Name) })
	}
	if f, _ := now.LocalState().UserSuppliedDiskFile(diskSpec.Name); !f.IsSafeToOverwrite() && !disk.IsMissing(f.Path) {
		m.Journal.Record(events.Warning, "disk-displaced", g.Name(), fmt.Sprintf(
			"disk %s of %s stays in %s, because %s was changed while the guest did not use it; "+
				"`vmctl vm disk move %s %s %s` returns the disk and keeps that file under another name",
			diskSpec.Name, g.Name(), g.DiskFile(diskSpec).Path, f.Path, g.Name(), diskSpec.Name, api.OriginalFile))
		return g.UpdateLocalState(func(p *records.LocalState) { p.ForgetUserSuppliedDiskFile(diskSpec.Name) })
	}
	status, relocation, err := m.planReturn(ctx, g, i, api.DiskMoveOptions{})
	if err == nil {
		_, err = m.execute(ctx, g, status, relocation, func(api.DiskMove) {})
	}
	after := g.State()
	if err == nil || ctx.Err() != nil || errors.Is(err, replication.ErrGuestNoLongerStopped) || after.Machine() != now.Machine() || dueToReturn(after) < 0 {
		return nil
	}
	return fmt.Errorf("cannot return disk %s of %s to %s: %w", diskSpec.Name, g.Name(), diskSpec.Path, err)
}

// planReturn plans the copy of disk i back to the file that the user supplied (path=).
func (m *Mover) planReturn(ctx context.Context, g *guest.Guest, i int,
	options api.DiskMoveOptions,
) (status api.DiskMove, relocation replication.DiskRelocation, err error) {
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
	status = api.DiskMove{
		VM: g.Name(), Disk: diskSpec.Name, Node: m.Node, From: g.DiskFile(diskSpec).Path, To: diskSpec.Path, Format: diskSpec.Format, State: api.DiskCopying,
	}
	if status.From == status.To {
		status.State, status.Progress, status.Warnings = api.DiskMoved, 1, []string{"the disk is there already"}
		return status, relocation, nil
	}
	if err := m.storage.CheckStaysEncrypted(ctx, g, diskSpec.Name, status.From, status.To); err != nil {
		return status, relocation, err
	}
	if err := m.checkReplaceable(g, diskSpec.Path); err != nil {
		return status, relocation, refuse(api.Conflict, err)
	}
	if err := g.UndoUserDiskFileRenames(); err != nil {
		return status, relocation, err
	}
	f, known := g.State().LocalState().UserSuppliedDiskFile(diskSpec.Name)
	relocation = replication.DiskRelocation{Disk: i, To: vm.DiskFile{Path: diskSpec.Path, Format: diskSpec.Format}, ToUserFile: true}
	relocation.KeepOldUserFile = !disk.IsMissing(diskSpec.Path) &&
		(!known || !f.IsSafeToOverwrite() || disk.HasInternalSnapshots(diskSpec.Path, diskSpec.Format))
	if disk.IsMissing(diskSpec.Path) { // an interrupted attempt may have renamed the user's file with OutdatedSuffix
		relocation.KeepOldUserFile = !disk.IsMissing(disk.FollowSymlinks(diskSpec.Path) + state.OutdatedSuffix)
	}
	if err := m.admit(ctx, g, &status, &relocation, options.Force); err != nil {
		return status, relocation, err
	}
	if other := disk.BackingOrDataFile(diskSpec.Path, diskSpec.Format); other != "" {
		status.Warnings = append(status.Warnings, fmt.Sprintf("%s holds the whole disk, and does not depend on %q any more", diskSpec.Path, other))
	}
	return status, relocation, nil
}

// checkReplaceable returns an error if the file at path cannot be replaced by a disk.
func (m *Mover) checkReplaceable(g *guest.Guest, path string) error {
	if why := g.WhyHidden(path); why != "" {
		return errors.New(why)
	}
	if _, err := os.Stat(filepath.Dir(disk.FollowSymlinks(path))); err != nil {
		return fmt.Errorf("look for the directory on node %s: %w", m.Node, err)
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
	if other, err := disk.FindSameFile(path, m.Guests.UsedDiskPaths(g.ID)); err != nil || other != "" {
		return errors.Join(err, fmt.Errorf("%s is a disk of another guest", path))
	}
	file, err := os.Open(path)
	if err != nil {
		return err
	}
	defer file.Close()
	if errors.Is(unix.Flock(int(file.Fd()), unix.LOCK_EX|unix.LOCK_NB), unix.EWOULDBLOCK) { // the partner's replica may hold the lock, on a shared file system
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
