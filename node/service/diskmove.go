package service

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"time"

	"vmctl/node/admission"
	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/replication"
	"vmctl/vm"
	"vmctl/vm/disk"
)

// relocationProgressInterval is the minimum time between two progress reports of a disk relocation.
const tellEvery = 200 * time.Millisecond

// DiskMover relocates guest disks to other directories on this host.
type DiskMover struct{ Commands *Commands }

// MoveDisk implements api.DiskMover. The guest is not locked during the copy, so the user may stop
// or start it meanwhile.
func (d *DiskMover) MoveDisk(ctx context.Context, name, diskName string, options api.DiskMoveOptions, tell func(api.DiskMove)) (api.DiskMove, error) {
	c := d.Commands
	g, err := c.ownGuest(name)
	if err != nil {
		return api.DiskMove{}, err
	}
	if !g.Protect.Moves.Begin() {
		return api.DiskMove{}, api.Errorf(api.Conflict, "move disk %s of %s: a disk of the guest is being moved already", diskName, g.Name()).WithHint("Try again when that is done.")
	}
	defer g.Protect.Moves.End()
	said, move, err := d.plan(ctx, g, diskName, options)
	if err != nil || said.State == api.DiskMoved {
		return said, moveError(g.Name(), diskName, err)
	}
	said, err = d.carryOut(ctx, g, said, move, tell)
	return said, moveError(g.Name(), diskName, err)
}

// execute performs a planned relocation.
func (d *DiskMover) carryOut(ctx context.Context, g *guest.Guest, said api.DiskMove, move replication.Relocation, tell func(api.DiskMove)) (_ api.DiskMove, err error) {
	c := d.Commands
	defer c.Space.Hold(filepath.Dir(move.To.Path), move.Need, func() int64 {
		taken, _ := disk.Taken(move.To.Path)
		return taken + disk.Made(move.To.Path)
	})()
	tell(said)
	began, told, last := time.Now(), time.Now(), int64(0)
	move.Tell = func(done, total int64) {
		if last = total; time.Since(told) < tellEvery {
			return
		}
		told = time.Now()
		now := said
		now.CopiedBytes, now.TotalBytes = done, total
		if now.Progress = 1; total > 0 {
			now.Progress = float64(done) / float64(total)
		}
		if spent := time.Since(began).Seconds(); spent > 1 && now.Progress > 0.01 {
			now.RemainingSeconds = spent * (1 - now.Progress) / now.Progress
		}
		tell(now)
	}
	move.Stood = func(pause time.Duration) { said.PauseMS = float64(pause.Microseconds()) / 1000 }
	if m := g.Now().Machine; m != nil {
		err = g.Protect.Moves.Move(ctx, m, move)
	} else {
		err = g.Protect.Moves.MoveStopped(ctx, move)
	}
	if err != nil {
		return said, errors.Join(err, g.ReinstateUserFiles())
	}
	if move.Retain {
		said.Warnings = append(said.Warnings, retainOutdated(move.To.Path))
	}
	text := fmt.Sprintf("disk %s of %s is in %s now; before it was in %s", said.Disk, g.Name(), said.To, said.From)
	if move.Return { // there may be no client to show the warnings
		text = strings.Join(append([]string{text}, said.Warnings...), "; ")
	}
	c.Journal.Record(events.Info, "disk-moved", g.Name(), text)
	said.State, said.Progress, said.CopiedBytes, said.TotalBytes = api.DiskMoved, 1, last, last
	return said, nil
}

// relocationError adds the attempted operation to err, with a hint that the disk was not moved.
func moveError(name, diskName string, err error) error {
	var said *api.Error
	if err == nil || errors.As(err, &said) {
		return err
	}
	return api.Errorf(api.Failed, "move disk %s of %s: %v", diskName, name, err).WithHint("The disk is where it was. See `vmctl vm show %s`.", name)
}

// plan validates a relocation and determines the destination file.
func (d *DiskMover) plan(ctx context.Context, g *guest.Guest, diskName string, options api.DiskMoveOptions) (said api.DiskMove, move replication.Relocation, err error) {
	c := d.Commands
	awaitMoved(ctx, g, c.Node)
	g.Op.Lock()
	defer g.Op.Unlock()
	spec := g.Spec()
	if move.Disk, err = diskNamed("move", spec, diskName); err != nil {
		return said, move, err
	}
	if err := refuseFrozen(ctx, g, "move a disk of"); err != nil {
		return said, move, err
	}
	if err := changeable(g, "move"); err != nil {
		return said, move, err
	}
	if err := refuseMoved("move a disk of", g, c.Node); err != nil {
		return said, move, err
	}
	if options.Directory == api.OriginalFile {
		return d.planReturn(ctx, g, move.Disk, options)
	}
	what := spec.Disks[move.Disk]
	from := g.Disk(what)
	format := options.Format
	if format == "" {
		format = from.Format
	}
	if format != vm.FormatRaw && format != vm.FormatQcow2 {
		return said, move, api.Errorf(api.Usage, "move disk %s of %s: there is no disk format %q: use raw or qcow2", diskName, spec.Name, format)
	}
	dir, err := d.directory(g, options.Directory)
	if err != nil {
		return said, move, api.Errorf(api.Usage, "move disk %s of %s: %v", diskName, spec.Name, err)
	}
	said = api.DiskMove{VM: spec.Name, Disk: diskName, Node: c.Node, From: from.Path, To: from.Path, Format: format, State: api.DiskCopying}
	if format == from.Format && sameDirectory(dir, filepath.Dir(from.Path)) {
		said.State, said.Progress = api.DiskMoved, 1
		said.Warnings = []string{"the disk is there already"}
		return said, move, nil
	}
	file := spec.Name + "-" + what.Name
	if dir == g.Layout.Disks() {
		file = what.Name
	}
	move.To = vm.DiskFile{Path: vm.NewDiskPath(dir, file, format), Format: format}
	if move.To.Path == what.Path { // the user deleted this file; do not reuse its name
		move.To.Path = vm.NewDiskPath(dir, file+"-moved", format)
	}
	said.To = move.To.Path
	err = d.admit(ctx, g, &said, &move, options.Force)
	if from.Path == what.Path {
		said.Warnings = append(said.Warnings, fmt.Sprintf("%s stays, because it was there before the guest; delete it when you do not need it", from.Path))
	}
	return said, move, err
}

// admit fills in the sizes of a relocation. It returns an error if the destination file system is
// too small or is a tmpfs.
func (d *DiskMover) admit(ctx context.Context, g *guest.Guest, said *api.DiskMove, move *replication.Relocation, force bool) error {
	c, spec, dir := d.Commands, g.Spec(), filepath.Dir(disk.Target(move.To.Path))
	sizes, err := g.Protect.Sizes(ctx)
	if err != nil {
		return err
	}
	move.Size = sizes[move.Disk].Size
	need, err := disk.Taken(said.From)
	if err != nil {
		return err
	}
	if spec.Disks[move.Disk].Preallocate {
		need = max(need, move.Size)
	}
	move.Need = need
	free, err := c.Space.Free(dir)
	if err != nil {
		return err
	}
	admitted, err := admission.Move(spec.Name, said.Disk, dir, need, move.Size, free, force)
	c.tellForced(spec.Name, admitted)
	said.Warnings = admitted.Warnings
	if _, noMemory := disk.Total(dir); err == nil && noMemory == nil && !force && !move.Return {
		err = api.Errorf(api.Unsafe, "move disk %s of %s: %s is in the host's memory: the disk would be lost when the host restarts", said.Disk, spec.Name, dir)
	}
	return err
}

// directory resolves and validates the destination directory. Directories of other guests are
// rejected, because they are deleted with those guests.
func (d *DiskMover) directory(g *guest.Guest, dir string) (string, error) {
	if dir == api.DefaultDirectory {
		return g.Layout.Disks(), nil
	}
	if !filepath.IsAbs(dir) {
		return "", fmt.Errorf("%q is not the absolute path of a directory", dir)
	}
	real, err := filepath.EvalSymlinks(dir)
	if err != nil {
		return "", fmt.Errorf("look for the directory on node %s: %w", d.Commands.Node, err)
	}
	if info, err := os.Stat(real); err != nil || !info.IsDir() {
		return "", fmt.Errorf("%s is not a directory", dir)
	}
	if sameDirectory(real, g.Layout.Disks()) {
		return g.Layout.Disks(), nil
	}
	guests, err := filepath.EvalSymlinks(filepath.Dir(g.Layout.State))
	if err == nil && strings.HasPrefix(real+"/", guests+"/") {
		return "", fmt.Errorf("%s belongs to vmctl; %q is where the guest's disks are made", dir, api.DefaultDirectory)
	}
	return filepath.Clean(dir), nil
}

func sameDirectory(a, b string) bool {
	one, err := os.Stat(a)
	other, failed := os.Stat(b)
	return err == nil && failed == nil && os.SameFile(one, other)
}

// refuseIfDisksBusy cancels a background relocation, and returns an error if another operation is
// still using the guest's disks.
func refuseMoving(verb string, g *guest.Guest) error {
	if g.Protect.Moves.Preempt(); !g.Protect.Moves.UnderWay() {
		return nil
	}
	return api.Errorf(api.Conflict, "%s %s: its disks are in use by a snapshot, backup, export, restore or disk move", verb, g.Name()).WithHint("Try again when that is done.")
}
