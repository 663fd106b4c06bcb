package disks

import (
	"context"

	"vmctl/node/guest"
	"vmctl/node/operation"
)

// AddRecoverers says how the interrupted commands of this package are completed or undone.
func AddRecoverers(r guest.Recoverers, editor *Editor) {
	disposal := guest.Recoverer[operation.DiskFileParams]{Recover: recoverAdditionOrRemoval, InOneStep: true}
	guest.Register(r, operation.AddDisk, disposal)
	guest.Register(r, operation.RemoveDisk, disposal)
	guest.Register(r, operation.GrowDisk, guest.Recoverer[operation.GrowDiskParams]{Recover: editor.recoverGrowth, InOneStep: true})
	guest.Register(r, operation.MoveDisk, guest.Recoverer[operation.MoveDiskParams]{Recover: recoverMove})
}

// recoverAdditionOrRemoval disposes of the disk's file unless the spec, whose write is the commit point, has the disk. The
// guest's goroutine plugs a disk in that only the spec has.
func recoverAdditionOrRemoval(ctx context.Context, g *guest.Guest, op operation.Stored[operation.DiskFileParams]) (isCompleted bool, _ error) {
	if guest.HasDisk(g.Spec(), op.Params.Disk) {
		return op.Kind == operation.AddDisk, nil
	}
	if err := g.RemovedDisks.DisposeOfDisk(ctx, op); err != nil {
		return false, err
	}
	if damage, err := g.Images.ImageDamage(ctx); damage != "" || err != nil { // the replica may be the only usable copy
		return op.Kind == operation.RemoveDisk, err
	}
	return op.Kind == operation.RemoveDisk, g.Primary.TrimStoppedReplica(ctx)
}

// recoverGrowth completes a growth that the disk's file or the spec shows. A disk cannot shrink, so the first of the two
// writes is the commit point.
func (e *Editor) recoverGrowth(ctx context.Context, g *guest.Guest, op operation.Stored[operation.GrowDiskParams]) (isCompleted bool, _ error) {
	i := diskIndex(g.Spec(), op.Params.Disk)
	if i < 0 {
		return false, nil
	}
	sizes, err := g.Primary.DiskSizes(ctx)
	switch {
	case err != nil || max(sizes[i].Size, int64(g.Spec().Disks[i].Size)) < op.Params.Size:
		return false, err
	case sizes[i].Size < op.Params.Size || g.IsRunning(): // a start and an adoption give the file and the spec the larger size
		return true, g.Primary.RecordDiskSize(i, max(sizes[i].Size, op.Params.Size))
	}
	return true, e.announceGrowth(ctx, g, i, sizes)
}

// recoverMove deletes the file that a move has left unused. The commit point is the write that names the new file. A running
// guest's replication does the same, once QEMU has closed the file.
func recoverMove(_ context.Context, g *guest.Guest, op operation.Stored[operation.MoveDiskParams]) (isCompleted bool, _ error) {
	if !g.IsRunning() {
		g.Primary.Relocator.RemoveLeftoverFiles()
	}
	i := diskIndex(g.Spec(), op.Params.Disk)
	return i >= 0 && g.DiskFile(g.Spec().Disks[i]).Path == op.Params.File, nil
}
