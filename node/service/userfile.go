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
	returnPoll  = 250 * time.Millisecond // between scans for disks that are due to return
	returnRetry = time.Minute            // after a failed attempt
	returnWait  = 10 * time.Second       // how long a migration waits for its disks to return
)

// shownSpec is the spec as users see it. A path= disk that is not in the user's file appears as
// an ordinary disk, so the spec never names a file that the guest does not use. The stored spec
// keeps the path, because the disk returns there.
func shownSpec(g *guest.Guest) vm.Spec {
	now := g.Now()
	spec := now.Record.Spec
	spec.Disks = slices.Clone(spec.Disks)
	for i, d := range spec.Disks {
		if d.Path == "" {
			continue
		}
		if file := g.Disk(d); now.Mine() && file.Path != d.Path {
			d.Path, d.Format, d.Size = "", file.Format, vm.Size(disk.VirtualSize(file.Path, file.Format))
		} else if _, here := now.Place.UserFile(d.Name); here && !now.Mine() && now.Owner != "" {
			d.Path, d.Format, d.Size = "", vm.FormatRaw, vm.Size(disk.VirtualSize(d.Path, d.Format))
		}
		spec.Disks[i] = d
	}
	return spec
}

// storedDisks reverses shownSpec for the disks that a change repeats as they were shown.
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
	now := g.Now()
	for _, d := range now.Record.Spec.Disks {
		file := g.Disk(d)
		user, _ := now.Place.UserFile(d.Name)
		files = append(files, api.DiskFile{
			Name: d.Name, Path: file.Path, Format: file.Format, Displaced: d.Path != "" && file.Path != d.Path, Returning: user.Outdated,
		})
	}
	return files
}

// dueToReturn returns the index of a disk that can be copied back to the user's file now, or -1.
func dueToReturn(now state.State) int {
	busy := now.Record.Move != nil || now.Taking != nil || now.Place.Arriving != nil || now.Restoring() != nil || now.Copying || now.Handing || now.Starting
	if len(now.Place.UserFiles) == 0 || !now.Mine() || now.Gone || !now.Known || !now.Leased() || busy || now.Wanted() != now.Running() {
		return -1
	}
	return slices.IndexFunc(now.Record.Spec.Disks, func(d vm.Disk) bool {
		f, _ := now.Place.UserFile(d.Name)
		return f.Outdated && f.Path == d.Path
	})
}

// RunDiskReturns copies path= disks back to the user's files after their guests have returned to
// this node, until ctx is done.
func (d *DiskMover) KeepReturning(ctx context.Context) {
	var active sync.Map // of UUIDs
	var jobs sync.WaitGroup
	defer jobs.Wait()
	task.Every(ctx, returnPoll, func() {
		for _, g := range d.Commands.Guests.List() {
			if dueToReturn(g.Now()) < 0 {
				continue
			}
			if _, busy := active.LoadOrStore(g.ID, true); busy {
				continue
			}
			jobs.Go(func() {
				defer active.Delete(g.ID)
				if err := d.returnDisk(ctx, g); err != nil {
					d.Commands.Journal.Seldom(events.Warning, "disk-displaced", g.Name(), events.OneLine(err.Error())+"; vmctl tries again")
					task.Pause(ctx, returnRetry)
				}
			})
		}
	})
}

// returnDisk copies one due disk back to the user's file. Being preempted by a user's command is
// not an error.
func (d *DiskMover) returnDisk(ctx context.Context, g *guest.Guest) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	if !g.Op.TryLock() {
		return nil
	}
	now := g.Now()
	i := dueToReturn(now)
	begun := i >= 0 && g.Protect.Moves.BeginBackground(cancel)
	g.Op.Unlock() // a command may hold the lock while it waits for this relocation
	if !begun {
		return nil
	}
	defer g.Protect.Moves.End()
	what := now.Record.Spec.Disks[i]
	if !now.Running() {
		g.Protect.Moves.Sweep()
	}
	if len(g.Now().Place.Unused) > 0 { // an earlier relocation is still being cleaned up
		return nil
	}
	if err := g.ReinstateUserFiles(); err != nil {
		return err
	}
	if f, _ := now.Place.UserFile(what.Name); !f.Overwritable() && !disk.Missing(f.Path) {
		d.Commands.Journal.Record(events.Warning, "disk-displaced", g.Name(), fmt.Sprintf(
			"disk %s of %s stays in %s, because %s was changed while the guest did not use it; `vmctl vm disk move %s %s %s` returns the disk and keeps that file under another name",
			what.Name, g.Name(), g.Disk(what).Path, f.Path, g.Name(), what.Name, api.OriginalFile))
		return g.WritePlace(func(p *records.Place) { p.ForgetUserFile(what.Name) })
	}
	said, move, err := d.planReturn(ctx, g, i, api.DiskMoveOptions{})
	if err == nil {
		_, err = d.carryOut(ctx, g, said, move, func(api.DiskMove) {})
	}
	if after := g.Now(); err == nil || ctx.Err() != nil || errors.Is(err, replication.ErrStarted) || after.Machine != now.Machine || dueToReturn(after) < 0 {
		return nil
	}
	return fmt.Errorf("cannot return disk %s of %s to %s: %w", what.Name, g.Name(), what.Path, err)
}

// planReturn plans the relocation of a disk to the file that its spec names.
func (d *DiskMover) planReturn(ctx context.Context, g *guest.Guest, i int, options api.DiskMoveOptions) (said api.DiskMove, move replication.Relocation, err error) {
	what := g.Spec().Disks[i]
	refuse := func(code api.Code, why any) error {
		return api.Errorf(code, "move disk %s of %s: %v", what.Name, g.Name(), why)
	}
	switch {
	case what.Path == "":
		return said, move, refuse(api.Usage, "it was not given with path=, so it has no original file")
	case options.Format != "" && options.Format != what.Format:
		return said, move, refuse(api.Usage, "its original file has the format "+what.Format)
	}
	said = api.DiskMove{VM: g.Name(), Disk: what.Name, Node: d.Commands.Node, From: g.Disk(what).Path, To: what.Path, Format: what.Format, State: api.DiskCopying}
	if said.From == said.To {
		said.State, said.Progress, said.Warnings = api.DiskMoved, 1, []string{"the disk is there already"}
		return said, move, nil
	}
	if err := d.replaceable(g, what.Path); err != nil {
		return said, move, refuse(api.Conflict, err)
	}
	if err := g.ReinstateUserFiles(); err != nil {
		return said, move, err
	}
	f, known := g.Now().Place.UserFile(what.Name)
	move = replication.Relocation{Disk: i, To: vm.DiskFile{Path: what.Path, Format: what.Format}, Return: true}
	move.Retain = !disk.Missing(what.Path) && (!known || !f.Overwritable() || disk.HasSnapshots(what.Path, what.Format))
	if disk.Missing(what.Path) { // an interrupted attempt may still hold the user's file under its temporary name
		move.Retain = !disk.Missing(disk.Target(what.Path) + state.OutdatedSuffix)
	}
	if err := d.admit(ctx, g, &said, &move, options.Force); err != nil {
		return said, move, err
	}
	if other := disk.Dependency(what.Path, what.Format); other != "" {
		said.Warnings = append(said.Warnings, fmt.Sprintf("%s holds the whole disk, and does not depend on %q any more", what.Path, other))
	}
	return said, move, nil
}

// checkReplaceable returns an error if the file at path cannot be replaced by a disk.
func (d *DiskMover) replaceable(g *guest.Guest, path string) error {
	if _, err := os.Stat(filepath.Dir(disk.Target(path))); err != nil {
		return fmt.Errorf("look for the directory on node %s: %w", d.Commands.Node, err)
	}
	info, err := os.Stat(path)
	switch {
	case errors.Is(err, os.ErrNotExist):
		return nil
	case err != nil:
		return err
	case !info.Mode().IsRegular():
		return fmt.Errorf("%s is not a regular file", path)
	}
	if other, err := disk.Conflict(path, d.Commands.Guests.UsedDisks(g.ID)); err != nil || other != "" {
		return errors.Join(err, fmt.Errorf("%s is a disk of another guest", path))
	}
	file, err := os.Open(path)
	if err != nil {
		return err
	}
	defer file.Close()
	if errors.Is(unix.Flock(int(file.Fd()), unix.LOCK_EX|unix.LOCK_NB), unix.EWOULDBLOCK) { // such as the other node's replica, on a shared file system
		return fmt.Errorf("%s is in use by another process", path)
	}
	return disk.Replaceable(path)
}

// retainOutdated gives a permanent name to the file that a returned disk has replaced, and returns
// a message with that name.
func retainOutdated(path string) string {
	name := disk.Target(path) + state.OutdatedSuffix
	if old := disk.UnusedPath(disk.Target(path) + ".old"); disk.Rename(name, old) == nil {
		name = old
	}
	return fmt.Sprintf("the file that was at %s is now %s; delete it when you do not need it", path, name)
}

// awaitReturned waits briefly for the destination to copy disks back to the user's files there. It
// returns a warning for each path= disk that is still in another file.
func (o *move) awaitReturned(ctx context.Context) (warnings []string) {
	if o.away || !slices.ContainsFunc(o.guest.Spec().Disks, func(d vm.Disk) bool { return d.Path != "" }) {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, returnWait)
	defer cancel()
	peer := o.Commands.PeerClient()
	defer peer.Close()
	var files []api.DiskFile
	for ctx.Err() == nil {
		v, err := peer.VM(ctx, o.guest.ID)
		if err != nil {
			break
		}
		if files = v.Disks; !slices.ContainsFunc(files, func(f api.DiskFile) bool { return f.Returning }) {
			break
		}
		task.Pause(ctx, returnPoll)
	}
	for _, f := range files {
		switch user, here := o.guest.Now().Place.UserFile(f.Name); {
		case f.Returning:
			warnings = append(warnings, fmt.Sprintf("disk %s is in %s until it is copied back to the file given with path=; `vmctl vm show %s` says when that is done", f.Name, f.Path, o.said.VM))
		case here:
			warnings = append(warnings, fmt.Sprintf("disk %s is in %s on node %s; do not use %s until the guest is back on node %s", f.Name, f.Path, o.said.To, user.Path, o.said.From))
		case f.Displaced:
			warnings = append(warnings, fmt.Sprintf("disk %s is in %s on node %s, and not in the file given with path=", f.Name, f.Path, o.said.To))
		}
	}
	return warnings
}
