package run

import (
	"context"

	"vmctl/node/state"
	"vmctl/vm"
	"vmctl/vm/disk"
)

// CheckDiskBackingFilesAllowed verifies that a disk image refers to no file that the guest's
// sandbox hides. A tool that opens the image as root would otherwise follow such a reference.
func (r *Runner) CheckDiskBackingFilesAllowed(g *state.Guest, d vm.Disk) (err error) {
	switch file := g.DiskFile(d); {
	case !r.Platform.Jail:
	case file.Path != d.Path:
		err = disk.CheckSelfContained(file.Path, file.Format, g.Layout.InstantRestoreNBDSocket(), d.Name)
	default:
		_, err = disk.ResolveReferencedFiles(file.Path, file.Format, r.UsedDisks(""))
	}
	return err
}

// InspectDisk returns the image information of a disk, after CheckDiskBackingFilesAllowed has found
// the image safe to open.
func (r *Runner) InspectDisk(ctx context.Context, g *state.Guest, d vm.Disk) (disk.Info, error) {
	if err := r.CheckDiskBackingFilesAllowed(g, d); err != nil {
		return disk.Info{}, err
	}
	file := g.DiskFile(d)
	return disk.QEMUImg{Path: r.Host.QEMUImg}.InfoWithFormat(ctx, file.Path, file.Format)
}
