package service

import (
	"cmp"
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
	"vmctl/node/pool"
	"vmctl/node/replication"
	"vmctl/vm"
	"vmctl/vm/disk"
)

// relocationProgressInterval is the minimum time between two progress reports of a disk relocation.
const relocationProgressInterval = 200 * time.Millisecond

// DiskMover relocates guest disks to other directories on this host.
type DiskMover struct{ Commands *GuestCommands }

// MoveDisk relocates a guest's disk on this host. The guest is not locked during the copy, so the
// user may stop or start it meanwhile.
func (d *DiskMover) MoveDisk(ctx context.Context, guestName, diskName string, options api.DiskMoveOptions, progress func(api.DiskMove)) (api.DiskMove, error) {
	if options.Replica {
		return d.moveReplica(ctx, guestName, diskName, options, progress)
	}
	c := d.Commands
	g, err := c.OwnedGuest(guestName)
	if err != nil {
		return api.DiskMove{}, err
	}
	if !g.Primary.Relocator.TryReserveDisks() {
		return api.DiskMove{}, api.Errorf(api.Conflict, "move disk %s of %s: a disk of the guest is being moved already", diskName, g.Name()).WithHint("Try again when that is done.")
	}
	defer g.Primary.Relocator.ReleaseDisks()
	status, relocation, err := d.plan(ctx, g, diskName, options)
	if err != nil || status.State == api.DiskMoved {
		return status, relocationError(g.Name(), diskName, err)
	}
	if status, err = d.execute(ctx, g, status, relocation, progress); err == nil {
		status.Warnings = append(status.Warnings, c.diskWarnings(g, diskName)...)
	}
	return status, relocationError(g.Name(), diskName, err)
}

// execute performs a planned relocation.
func (d *DiskMover) execute(ctx context.Context, g *guest.Guest, status api.DiskMove, relocation replication.DiskRelocation, progress func(api.DiskMove)) (_ api.DiskMove, err error) {
	c := d.Commands
	defer c.Space.Reserve(filepath.Dir(relocation.To.Path), relocation.RequiredBytes, func() int64 { return writtenBytes(relocation.To.Path) })()
	progress(status)
	began, lastReport, last := time.Now(), time.Now(), int64(0)
	relocation.OnProgress = func(done, total int64) {
		if last = total; time.Since(lastReport) < relocationProgressInterval {
			return
		}
		lastReport = time.Now()
		progress(copyingStatus(status, done, total, time.Since(began)))
	}
	relocation.OnDowntime = func(pause time.Duration) { status.PauseMS = float64(pause.Microseconds()) / 1000 }
	if m := g.State().Machine(); m != nil && relocation.NewSpec == nil {
		err = g.Primary.Relocator.RelocateLive(ctx, m, relocation)
	} else {
		err = g.Primary.Relocator.RelocateOffline(ctx, relocation)
	}
	if err != nil {
		return status, errors.Join(err, g.UndoUserDiskFileRenames())
	}
	if relocation.KeepOldUserFile {
		status.Warnings = append(status.Warnings, retainOutdated(relocation.To.Path))
	}
	text := fmt.Sprintf("disk %s of %s is in %s now; before it was in %s", status.Disk, g.Name(), status.To, status.From)
	if relocation.ToUserFile { // log the warnings too: a background move has no client to show them
		text = strings.Join(append([]string{text}, status.Warnings...), "; ")
	}
	c.Journal.Record(events.Info, "disk-moved", g.Name(), text)
	status.State, status.Progress, status.CopiedBytes, status.TotalBytes = api.DiskMoved, 1, last, last
	return status, nil
}

// writtenBytes returns the space that a disk file occupies, also while it is being created.
func writtenBytes(path string) int64 {
	allocated, _ := disk.AllocatedBytes(path) // 0 until the file has its final name
	return allocated + disk.BytesAllocatedDuringCreate(path)
}

// copyingStatus returns status with the progress of a copy that has run for spent.
func copyingStatus(status api.DiskMove, done, total int64, spent time.Duration) api.DiskMove {
	status.State, status.CopiedBytes, status.TotalBytes = api.DiskCopying, done, total
	if status.Progress = 1; total > 0 {
		status.Progress = float64(done) / float64(total)
	}
	if spent > time.Second && status.Progress > 0.01 {
		status.RemainingSeconds = spent.Seconds() * (1 - status.Progress) / status.Progress
	}
	return status
}

// relocationError adds the attempted operation to err, with a hint that the disk was not moved.
func relocationError(name, diskName string, err error) error {
	var apiErr *api.Error
	if err == nil || errors.As(err, &apiErr) {
		return err
	}
	return api.Errorf(api.Failed, "move disk %s of %s: %v", diskName, name, err).WithHint("The disk is where it was. See `vmctl vm show %s`.", name)
}

// plan validates a relocation and determines the destination file.
func (d *DiskMover) plan(ctx context.Context, g *guest.Guest, diskName string, options api.DiskMoveOptions) (status api.DiskMove, relocation replication.DiskRelocation, err error) {
	c := d.Commands
	awaitFinalized(ctx, g, c.Node)
	g.OpLock.Lock()
	defer g.OpLock.Unlock()
	spec := g.Spec()
	if relocation.Disk, err = findDisk("move", spec, diskName); err != nil {
		return status, relocation, err
	}
	if err := refuseIfFrozen(ctx, g, "move a disk of"); err != nil {
		return status, relocation, err
	}
	if err := checkDisksChangeable(g, "move"); err != nil {
		return status, relocation, err
	}
	if err := refuseIfMigrating("move a disk of", g, c.Node); err != nil {
		return status, relocation, err
	}
	if options.Directory == api.OriginalFile {
		return d.planReturn(ctx, g, relocation.Disk, options)
	}
	diskSpec := spec.Disks[relocation.Disk]
	from := g.DiskFile(diskSpec)
	format := options.Format
	if c.Pools.HoldsOnlyRaw(options.Pool) {
		if format = cmp.Or(format, vm.FormatRaw); format != vm.FormatRaw {
			return status, relocation, api.Errorf(api.Usage, "move disk %s of %s: the disks of pool %s have the format raw", diskName, spec.Name, options.Pool)
		}
	}
	format = cmp.Or(format, from.Format)
	if format != vm.FormatRaw && format != vm.FormatQcow2 {
		return status, relocation, api.Errorf(api.Usage, "move disk %s of %s: there is no disk format %q: use raw or qcow2", diskName, spec.Name, format)
	}
	dir, err := d.destination(ctx, g, diskName, options)
	if err != nil {
		return status, relocation, err
	}
	status = api.DiskMove{VM: spec.Name, Disk: diskName, Node: c.Node, From: from.Path, To: from.Path, Format: format, State: api.DiskCopying}
	if format == from.Format && sameDirectory(dir, filepath.Dir(from.Path)) {
		status.State, status.Progress = api.DiskMoved, 1
		status.Warnings = []string{"the disk is there already"}
		return status, relocation, nil
	}
	file := spec.Name + "-" + diskSpec.Name
	if dir == g.Layout.DisksDir() {
		file = diskSpec.Name
	}
	relocation.To = vm.DiskFile{Path: vm.UnusedDiskPath(dir, file, format), Format: format}
	if options.Pool != "" && dir != g.Layout.DisksDir() {
		relocation.To = pool.NewFile(dir, spec, diskSpec.Name, format)
	}
	if relocation.To.Path == diskSpec.Path { // the spec names this path for the user's own file, so avoid it even though that file is gone
		relocation.To.Path = vm.UnusedDiskPath(dir, file+"-moved", format)
	}
	if diskSpec.IsShared() || c.Pools.IsShared(options.Pool) {
		if relocation.NewSpec, err = c.planSharedMove(ctx, g, relocation.Disk, options.Pool, format); err != nil {
			return status, relocation, err
		}
		if relocation.NewSpec.IsShared() {
			relocation.To = g.DiskFile(*relocation.NewSpec)
		}
	}
	status.To = relocation.To.Path
	err = d.admit(ctx, g, &status, &relocation, options.Force)
	if from.Path == diskSpec.Path {
		status.Warnings = append(status.Warnings, fmt.Sprintf("%s is not removed, because you supplied it; delete it when you no longer need it", from.Path))
	}
	return status, relocation, err
}

// admit fills in the sizes of a relocation. It returns an error if the destination file system is
// too small or is a tmpfs.
func (d *DiskMover) admit(ctx context.Context, g *guest.Guest, status *api.DiskMove, relocation *replication.DiskRelocation, force bool) error {
	c, spec, dir := d.Commands, g.Spec(), filepath.Dir(disk.FollowSymlinks(relocation.To.Path))
	sizes, err := g.Primary.DiskSizes(ctx)
	if err != nil {
		return err
	}
	relocation.Size = sizes[relocation.Disk].Size
	need, err := disk.AllocatedBytes(status.From)
	if err != nil {
		return err
	}
	if spec.Disks[relocation.Disk].Preallocate {
		need = max(need, relocation.Size)
	}
	relocation.RequiredBytes = need
	free, err := c.Space.UnreservedBytes(dir)
	if err != nil {
		return err
	}
	admitted, err := admission.CheckDiskRelocation(spec.Name, status.Disk, dir, need, relocation.Size, free, force)
	c.recordForced(spec.Name, admitted)
	status.Warnings = admitted.Warnings
	if _, tmpfsErr := disk.TmpfsSize(dir); err == nil && tmpfsErr == nil && !force && !relocation.ToUserFile {
		err = api.Errorf(api.Unsafe, "move disk %s of %s: %s is in the host's memory: the disk would be lost when the host restarts", status.Disk, spec.Name, dir)
	}
	return err
}

// destination returns the directory of the pool, or the directory, that options name.
func (d *DiskMover) destination(ctx context.Context, g *guest.Guest, diskName string, options api.DiskMoveOptions) (dir string, err error) {
	switch {
	case options.Pool == "":
		dir, err = d.directory(g, options.Directory)
	case options.Directory != "":
		err = errors.New("give a pool or a directory, not both")
	case options.Replica:
		dir, err := d.Commands.Pools.ReplicaDir(ctx, options.Pool)
		return cmp.Or(dir, g.Layout.DisksDir()), err
	default:
		dir, err := d.Commands.Pools.Dir(ctx, options.Pool)
		return cmp.Or(dir, g.Layout.DisksDir()), err
	}
	if err != nil {
		return "", api.Errorf(api.Usage, "move disk %s of %s: %v", diskName, g.Name(), err)
	}
	return dir, nil
}

// directory resolves and validates the destination directory. Directories of other guests are
// rejected, because they are deleted with those guests.
func (d *DiskMover) directory(g *guest.Guest, dir string) (string, error) {
	if dir == api.DefaultDirectory {
		return g.Layout.DisksDir(), nil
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
	if sameDirectory(real, g.Layout.DisksDir()) {
		return g.Layout.DisksDir(), nil
	}
	guests, err := filepath.EvalSymlinks(filepath.Dir(g.Layout.State))
	if err == nil && strings.HasPrefix(real+"/", guests+"/") {
		return "", fmt.Errorf("%s is managed by vmctl; use %q for the guest's default disk directory", dir, api.DefaultDirectory)
	}
	return filepath.Clean(dir), nil
}

func sameDirectory(a, b string) bool {
	one, err := os.Stat(a)
	other, failed := os.Stat(b)
	return a == b || err == nil && failed == nil && os.SameFile(one, other)
}

// refuseIfDisksBusy cancels a background relocation, and returns an error if another operation is
// still using the guest's disks.
func refuseIfDisksBusy(verb string, g *guest.Guest) error {
	if g.Primary.Relocator.CancelBackgroundRelocation(); !g.Primary.Relocator.AreDisksReserved() {
		return nil
	}
	return api.Errorf(api.Conflict, "%s %s: its disks are in use by a snapshot, backup, export, restore or disk move", verb, g.Name()).WithHint("Try again when that is done.")
}
