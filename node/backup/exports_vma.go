package backup

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"

	"vmctl/vm"
	"vmctl/vm/convert"
)

// inspectVMA reads the disk sizes and guest configuration of a Proxmox VE backup, which may be
// compressed.
func (c *coming) openBackup(ctx context.Context) error {
	plain, err := convert.Plain(ctx, c.options.Path)
	if err != nil {
		return err
	}
	defer plain.Close()
	backup, err := convert.VmaOpen(plain)
	if err != nil {
		return err
	}
	c.backup = map[string]int64{}
	for _, d := range backup.Disks {
		c.backup[d.Name] = d.Size
	}
	c.guest, err = convert.Parse("qemu-server.conf", backup.Config)
	return err
}

// restoreVMA writes the disks of a Proxmox VE backup to the new guest's disks.
func (c *coming) restore(ctx context.Context, l vm.Layout) (err error) {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	defer guardRoom(ctx, c.Commands.StateDir, cancel)()
	plain, err := convert.Plain(ctx, c.options.Path)
	if err != nil {
		return err
	}
	defer plain.Close()
	backup, err := convert.VmaOpen(plain)
	if err != nil {
		return err
	}
	targets := map[string]*os.File{}
	defer func() {
		for _, file := range targets {
			err = errors.Join(err, file.Sync(), file.Close())
		}
	}()
	for i, d := range c.guest.Disks {
		path := l.Disk(vm.Disk{Name: c.work.Foreign.Disks[i].Name, Format: vm.FormatRaw}, false).Path
		if targets["drive-"+d.Slot], err = os.OpenFile(path, os.O_WRONLY, 0); err != nil {
			delete(targets, "drive-"+d.Slot)
			return err
		}
	}
	said := newPace(c.tell, c.work, c.work.Phase)
	err = backup.Restore(ctx, func(name string) io.WriterAt {
		if file := targets[name]; file != nil {
			return file
		}
		return nil
	}, said.bytes)
	if err != nil {
		return exportsBecause(ctx, fmt.Errorf("read the backup: %w", err))
	}
	return nil
}
