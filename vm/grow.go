package vm

import (
	"context"
	"fmt"

	"vmctl/vm/disk"
	"vmctl/vm/specs"
)

// CheckDiskFileSizeLimit returns disk.ErrTooLarge if the file system cannot hold the file at the
// given size. Call it before changing anything for a resize.
func CheckDiskFileSizeLimit(file DiskFile, size int64) error {
	if file.Format != specs.FormatRaw {
		return nil // a qcow2 file grows only with its data
	}
	return disk.CheckMaxFileSize(file.Path, size)
}

// GrowStoppedDisk durably enlarges a disk of a stopped guest.
func GrowStoppedDisk(ctx context.Context, h Host, d specs.Disk, file DiskFile, size int64) error {
	return disk.QEMUImg{Path: h.QEMUImg}.Grow(ctx, file.Path, file.Format, size, d.Preallocate)
}

// DiskSizes returns the virtual size of each disk, in spec order.
func (m *Machine) DiskSizes(ctx context.Context) ([]int64, error) {
	_, sizes, err := queryDiskNodes(ctx, m.monitor, diskNumbers(m.Spec())...)
	if err != nil {
		return nil, fmt.Errorf("query the sizes of the disks: %w", err)
	}
	for i, d := range m.Spec().Disks {
		if sizes[i] <= 0 {
			return nil, fmt.Errorf("QEMU reports no size for disk %s", d.Name)
		}
	}
	return sizes, nil
}

// GrowDisk durably enlarges a disk of the running guest. file is the disk's image. QEMU refuses to
// resize a disk that has a mirror job.
func (m *Machine) GrowDisk(ctx context.Context, diskIndex int, file DiskFile, size int64) error {
	nodes, current, err := queryDiskNodes(ctx, m.monitor, diskNumbers(m.Spec())...)
	if err != nil {
		return err
	}
	if current[diskIndex] > size { // QEMU would shrink the disk
		return disk.ErrShrink
	}
	d := m.Spec().Disks[diskIndex]
	if disk.IsThinVolume(file.Path) {
		if err := disk.GrowThinVolume(ctx, file.Path, size); err != nil {
			return err
		}
	} else if d.Preallocate && file.Format == specs.FormatRaw && !disk.IsRBD(file.Path) { // block_resize does not allocate space
		if err := disk.Preallocate(file.Path, current[diskIndex], size); err != nil {
			return err
		}
	}
	if err := m.monitor.Execute(ctx, "block_resize", map[string]any{"node-name": nodes[diskIndex].Top, "size": size}, nil); err != nil {
		return fmt.Errorf("resize disk %s in QEMU: %w", d.Name, err)
	}
	return disk.Sync(file.Path)
}
