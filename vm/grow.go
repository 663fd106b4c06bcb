package vm

import (
	"context"
	"fmt"
	"strings"

	"vmctl/vm/disk"
)

// Growth is what a user wants a disk to be, in absolute numbers or beside what it
// has.
type Growth struct {
	Size     Size
	Relative bool
}

// ParseGrowth reads "20G", or "+5G" for so much more.
func ParseGrowth(text string) (Growth, error) {
	rest, relative := strings.CutPrefix(strings.TrimSpace(text), "+")
	size, err := ParseSize(rest)
	if err != nil {
		return Growth{}, err
	}
	return Growth{size, relative}, nil
}

// Of is the size of a disk that has now bytes, in bytes. It may be below that.
func (g Growth) Of(now int64) (int64, error) {
	size := g.Size
	if g.Relative {
		size = size.Add(Size(now))
	}
	if size < MiB || size%512 != 0 || size > PiB {
		return 0, fmt.Errorf("a disk of %v: use at least 1M, at most 1P, a multiple of 512 bytes", size)
	}
	return int64(size), nil
}

// Resized is the spec with another size of a disk. A disk that is an existing file
// has none in the spec.
func (s Spec) Resized(disk int, size int64) Spec {
	s.Disks = append([]Disk(nil), s.Disks...)
	if d := &s.Disks[disk]; d.Path == "" {
		d.Size = Size(size)
	}
	return s
}

// MayGrow says whether the file system takes a disk of that size: disk.ErrTooLarge if
// not. To be asked before anything is changed for it.
func MayGrow(file DiskFile, size int64) error {
	if file.Format != FormatRaw {
		return nil // the file is as large as what was written
	}
	return disk.Takes(file.Path, size)
}

// GrowStopped makes a disk of a guest that does not run larger, durably.
func GrowStopped(ctx context.Context, h Host, d Disk, file DiskFile, size int64) error {
	return disk.Tool{Path: h.QEMUImg}.Grow(ctx, file.Path, file.Format, size, d.Preallocate)
}

// DiskSizes are the sizes of the disks as the guest sees them, in the spec's order.
func (m *Machine) DiskSizes(ctx context.Context) ([]int64, error) {
	_, sizes, err := Of(ctx, m.monitor, m.Spec().diskNumbers()...)
	if err != nil {
		return nil, fmt.Errorf("ask for the sizes of the disks: %w", err)
	}
	for i, d := range m.Spec().Disks {
		if sizes[i] <= 0 {
			return nil, fmt.Errorf("disk %s has no size that QEMU knows", d.Name)
		}
	}
	return sizes, nil
}

// GrowDisk makes a disk of the running guest larger, durably; file is where it is.
// QEMU refuses that for a disk with a mirror.
func (m *Machine) GrowDisk(ctx context.Context, i int, file DiskFile, size int64) error {
	nodes, now, err := Of(ctx, m.monitor, m.Spec().diskNumbers()...)
	if err != nil {
		return err
	}
	if now[i] > size { // QEMU would do it
		return disk.ErrShrink
	}
	d := m.Spec().Disks[i]
	if d.Preallocate && file.Format == FormatRaw { // QEMU makes the image larger and no more
		if err := disk.Reserve(file.Path, now[i], size); err != nil {
			return err
		}
	}
	if err := m.monitor.Execute(ctx, "block_resize", map[string]any{"node-name": nodes[i].Top, "size": size}, nil); err != nil {
		return fmt.Errorf("have QEMU make disk %s larger: %w", d.Name, err)
	}
	return disk.Sync(file.Path)
}
