package run

import (
	"context"

	"vmctl/node/state"
	"vmctl/vm"
	"vmctl/vm/disk"
)

// Vet makes sure that a disk leads a program of root's to nothing that the guest's jail keeps from it.
func (r *Runner) Vet(g *state.Guest, d vm.Disk) (err error) {
	switch file := g.Disk(d); {
	case !r.Platform.Jail:
	case file.Path != d.Path:
		err = disk.Alone(file.Path, file.Format, g.Layout.Backing(), d.Name)
	default:
		_, err = disk.NeedsOf(file.Path, file.Format, r.UsedDisks(""))
	}
	return err
}

// Inspect reads what a disk says of itself, once that is safe.
func (r *Runner) Inspect(ctx context.Context, g *state.Guest, d vm.Disk) (disk.Info, error) {
	if err := r.Vet(g, d); err != nil {
		return disk.Info{}, err
	}
	file := g.Disk(d)
	return disk.Tool{Path: r.Host.QEMUImg}.InfoOf(ctx, file.Path, file.Format)
}
