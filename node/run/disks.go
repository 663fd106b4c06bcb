package run

import (
	"context"

	"vmctl/node/state"
	"vmctl/vm"
	"vmctl/vm/disk"
)

// CheckDiskReferences verifies that a disk image refers to no file that the guest's sandbox hides.
// A tool that opens the image as root would otherwise follow such a reference.
func (r *Runner) CheckDiskReferences(g *state.Guest, d vm.Disk) (err error) {
	switch file := g.DiskFile(d); {
	case !r.Platform.Jail:
	case file.Path != d.Path:
		err = disk.CheckSelfContained(file.Path, file.Format, g.Layout.BackingNBDSocket(), d.Name)
	default:
		_, err = disk.ResolveReferencedFiles(file.Path, file.Format, r.UsedDisks(""))
	}
	return err
}

// InspectDisk returns the image information of a disk, after CheckDiskReferences has found the
// image safe to open.
func (r *Runner) InspectDisk(ctx context.Context, g *state.Guest, d vm.Disk) (disk.Info, error) {
	if err := r.CheckDiskReferences(g, d); err != nil {
		return disk.Info{}, err
	}
	file := g.DiskFile(d)
	return disk.QEMUImg{Path: r.Host.QEMUImg}.InfoWithFormat(ctx, file.Path, file.Format)
}
