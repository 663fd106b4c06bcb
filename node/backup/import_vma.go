package backup

import (
	"context"
	"errors"
	"fmt"
	"io"

	"vmctl/vm"
	"vmctl/vm/convert"
	"vmctl/vm/disk"
)

// inspectVMA reads the disk sizes and guest configuration of a Proxmox VE backup, which may be
// compressed.
func (c *importJob) inspectVMA(ctx context.Context) error {
	uncompressed, err := convert.OpenDecompressed(ctx, c.options.Path)
	if err != nil {
		return err
	}
	defer uncompressed.Close()
	backup, err := convert.NewVMAReader(uncompressed)
	if err != nil {
		return err
	}
	c.diskSizes = map[string]int64{}
	for _, d := range backup.Disks {
		c.diskSizes[d.Name] = d.Size
	}
	c.guest, err = convert.ParseVMDescription("qemu-server.conf", backup.Config)
	return err
}

// restoreVMA writes the disks of a Proxmox VE backup to the new guest's disks.
func (c *importJob) restoreVMA(ctx context.Context, l vm.Layout) (err error) {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	defer watchTransferSpace(ctx, c.StateDir, cancel)()
	uncompressed, err := convert.OpenDecompressed(ctx, c.options.Path)
	if err != nil {
		return err
	}
	defer uncompressed.Close()
	backup, err := convert.NewVMAReader(uncompressed)
	if err != nil {
		return err
	}
	targets := map[string]disk.Writer{}
	defer func() {
		for _, file := range targets {
			err = errors.Join(err, file.Close())
		}
	}()
	for i, d := range c.guest.Disks {
		path := l.DiskFile(vm.Disk{Name: c.work.Foreign.Disks[i].Name, Format: vm.FormatRaw}, false).Path
		if targets["drive-"+d.Slot], err = disk.OpenWriter(ctx, path); err != nil {
			delete(targets, "drive-"+d.Slot)
			return err
		}
	}
	meter := newProgressMeter(c.progress, c.work, c.work.Phase)
	err = backup.RestoreDisks(ctx, func(name string) io.WriterAt {
		if file := targets[name]; file != nil {
			return file
		}
		return nil
	}, meter.report)
	if err != nil {
		return abortCauseOr(ctx, fmt.Errorf("read the backup: %w", err))
	}
	return nil
}
