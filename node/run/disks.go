package run

import (
	"context"

	"vmctl/node/state"
	"vmctl/vm"
	"vmctl/vm/disk"
)

// CheckDisk verifies that a disk image refers to no file that the guest's sandbox hides. A tool
// that opens the image as root would otherwise follow such a reference.
func (r *Runner) CheckDisk(g *state.Guest, d vm.Disk) (err error) {
	switch file := g.Disk(d); {
	case !r.Platform.Jail:
	case file.Path != d.Path:
		err = disk.CheckStandalone(file.Path, file.Format, g.Layout.Backing(), d.Name)
	default:
		_, err = disk.ResolveDependencies(file.Path, file.Format, r.UsedDisks(""))
	}
	return err
}

// Inspect returns the image information of a disk, after CheckDisk has found the image safe to
// open.
func (r *Runner) Inspect(ctx context.Context, g *state.Guest, d vm.Disk) (disk.Info, error) {
	if err := r.CheckDisk(g, d); err != nil {
		return disk.Info{}, err
	}
	file := g.Disk(d)
	return disk.Tool{Path: r.Host.QEMUImg}.InfoWithFormat(ctx, file.Path, file.Format)
}
