package vm

import (
	"context"

	"vmctl/vm/qmp"
)

// ErrClosed says that a machine is gone, or that this agent has let go of it.
var ErrClosed = qmp.ErrClosed

func (m *Machine) disk(i int) BlocksDisk {
	d := m.Spec().Disks[i]
	return BlocksDisk{Monitor: m.monitor, Number: m.Spec().DiskNumber(i), Name: d.Name, Preallocated: d.Preallocate, Device: m.Spec().DiskDevice(i), Limits: m.Spec().Limits}
}

// CopyDisk copies a disk of the running guest to a file that is there, empty and as large,
// until they differ by little.
func (m *Machine) CopyDisk(ctx context.Context, i int, to DiskFile, tell func(done, total int64)) error {
	return m.disk(i).Copy(ctx, to.Path, to.Format, tell)
}

// FinishDisk copies the rest while the guest stands still. Until it goes on, both files
// are the disk, durably.
func (m *Machine) FinishDisk(ctx context.Context, i int) error { return m.disk(i).Finish(ctx) }

// FillDisk has a disk take over all that it lacks from what it is based on; see blocks.BlocksDisk.
func (m *Machine) FillDisk(ctx context.Context, i int, tell func(done, total int64)) error {
	return m.disk(i).Fill(ctx, tell)
}

// SettleDisk ends what is left of the move of a disk. If the guest stands still, the disk is
// in the file at path afterwards, which is on record. is says where it is, also with an
// error if that is about something else; its path is empty if it is not known.
func (m *Machine) SettleDisk(ctx context.Context, i int, path string) (is DiskFile, err error) {
	is.Path, is.Format, err = m.disk(i).Settle(ctx, path)
	return is, err
}
