package vm

import (
	"context"

	"vmctl/vm/qmp"
)

// ErrMonitorClosed means that the monitor connection is closed, because QEMU has exited or the Machine was
// closed.
var ErrMonitorClosed = qmp.ErrClosed

func (m *Machine) blockDevice(i int) BlockDevice {
	d := m.Spec().Disks[i]
	return BlockDevice{
		Monitor: m.monitor, SlotNumber: m.Spec().DiskSlotNumber(i), Name: d.Name, Preallocated: d.Preallocate,
		ThrottleID: DiskThrottleID(m.Spec(), i), Limits: m.Spec().Limits, images: &m.images,
	}
}

// StartRelocation starts to move a disk to an existing empty image of the same size, while the
// guest runs; see BlockDevice.StartRelocation.
func (m *Machine) StartRelocation(ctx context.Context, diskIndex int, to DiskFile, progress func(done, total int64)) error {
	return m.blockDevice(diskIndex).StartRelocation(ctx, to.Path, to.Format, progress)
}

// StartRelocationByCopy is like StartRelocation, but copyImage creates the new image; see
// BlockDevice.StartRelocationByCopy.
func (m *Machine) StartRelocationByCopy(ctx context.Context, diskIndex int, to DiskFile, copyImage func() (int64, error)) error {
	return m.blockDevice(diskIndex).StartRelocationByCopy(ctx, to.Path, to.Format, copyImage)
}

// FinishRelocationCopy copies the data that StartRelocation left to the disk's new image. The guest
// must be paused. The old and the new image then durably hold the same content until the guest
// resumes.
func (m *Machine) FinishRelocationCopy(ctx context.Context, diskIndex int) error {
	return m.blockDevice(diskIndex).FinishRelocationCopy(ctx)
}

// StreamFromBacking copies all missing data from a disk's backing image; see
// BlockDevice.StreamFromBacking.
func (m *Machine) StreamFromBacking(ctx context.Context, diskIndex int, progress func(done, total int64)) error {
	return m.blockDevice(diskIndex).StreamFromBacking(ctx, progress)
}

// CommitOrAbortRelocation completes or rolls back the move of a disk to another image file.
// wantedPath is the image that the caller has durably recorded for the disk; a paused guest is
// switched to that image. current is the image in use, and is set even if the cleanup fails. Its
// path is empty if the image in use is unknown.
func (m *Machine) CommitOrAbortRelocation(ctx context.Context, diskIndex int, wantedPath string) (current DiskFile, err error) {
	current.Path, current.Format, err = m.blockDevice(diskIndex).CommitOrAbortRelocation(ctx, wantedPath)
	return current, err
}
