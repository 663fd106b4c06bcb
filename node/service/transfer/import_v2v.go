package transfer

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"

	"vmctl/node/api"
	"vmctl/node/service/snapshots"
	"vmctl/snapshot"
	"vmctl/vm"
	"vmctl/vm/convert"
	"vmctl/vm/disk"
	"vmctl/vm/specs"
)

// importV2V creates a guest from the files of another hypervisor.
func (im *Importer) importV2V(ctx context.Context, o api.ImportOptions, progress func(api.ImportExportProgress)) (api.ImportExportProgress, error) {
	c := &importJob{Importer: im, options: o, progress: progress}
	if err := c.inspect(ctx); err != nil {
		return c.work, c.apiError(ctx, err)
	}
	if c.work.Phase = api.MigrationChecked; o.DryRun {
		return c.work, nil
	}
	c.work.Phase = api.ExportReading
	progress(c.work)
	if c.diskSizes == nil && c.set.NeedsUnpack(c.diskFiles()) {
		defer func() { _ = os.RemoveAll(c.spool) }() // on failure, the agent removes the directory at its next start
		if err := c.unpack(ctx); err != nil {
			return c.work, c.apiError(ctx, err)
		}
	}
	if err := c.checkSpace(); err != nil {
		return c.work, err
	}
	fill := c.fill
	if c.diskSizes != nil {
		fill = c.restoreVMA
	}
	return c.createGuest(ctx, fill)
}

// inspect reads the source's description and plans the import without copying any data.
func (c *importJob) inspect(ctx context.Context) (err error) {
	if strings.Contains(strings.ToLower(filepath.Base(c.options.Path)), ".vma") {
		if err := c.inspectVMA(ctx); err != nil {
			return err
		}
		return c.plan(ctx)
	}
	if c.set, err = convert.OpenImportSource(ctx, c.options.Path, c.options.DiskDir); err != nil {
		return err
	}
	c.set.GuestDisks = c.Guests.UsedDiskPaths("")
	for _, g := range c.Guests.List() {
		c.set.GuestDisks = append(c.set.GuestDisks, g.Secondary.FormerDiskFiles()...)
	}

	descriptor, text, err := c.set.ReadVMDescription()
	if err != nil {
		return err
	}
	if descriptor == "" {
		c.guest = convert.SourceGuest{DescriptionFormat: "a disk", Disks: []convert.Disk{{File: c.set.StandaloneDiskName()}}, NICs: []convert.NIC{{IsNAT: true}}}
		if c.set.HyperVSettings != "" {
			c.guest.OmittedFeatures = []string{fmt.Sprintf("Hyper-V's settings in %.200q, such as its CPUs, memory and NICs", c.set.HyperVSettings)}
		}
	} else {
		if _, err := c.set.VerifyManifest(ctx, descriptor); err != nil {
			return err
		}
		if c.guest, err = convert.ParseVAppGuest(descriptor, text, c.options.Guest); err != nil {
			return err
		}
		if c.guest.HasProxmoxFirewall() {
			c.addFirewall(c.set.ReadProxmoxFirewall())
		}
		if err := c.set.CheckDistinctDisks(c.guest.Disks); err != nil {
			return err
		}
	}
	return c.plan(ctx)
}

// diskFiles returns the names of all files that make up the guest's disks.
func (c *importJob) diskFiles() (list []string) {
	for _, d := range c.guest.Disks {
		list = append(list, d.BackingChain()...)
	}
	return list
}

// checkSpace fails if the imported disks would use the free space that is reserved for running
// guests, unless the import is forced.
func (c *importJob) checkSpace() error {
	free, total, err := disk.FileSystemSpace(c.StateDir)
	if err != nil || c.options.Force || free-c.dataBytes >= snapshot.ReservedFreeBytes(total) {
		return err
	}
	return api.Errorf(api.Unsafe, "import %s: its disks need about %v, and node %s has %v free",
		c.options.Path, specs.Size(c.dataBytes)/specs.MiB*specs.MiB, c.Node, specs.Size(free)/specs.MiB*specs.MiB).
		WithHint("Free some space, or use --force to try anyway.")
}

// unpack extracts archived or compressed disks to the spool directory and inspects them again.
func (c *importJob) unpack(ctx context.Context) (err error) {
	if c.spool, err = os.MkdirTemp(c.StateDir, snapshots.ImportDirPrefix); err != nil {
		return err
	}
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	defer watchTransferSpace(ctx, c.StateDir, cancel)()
	meter := newProgressMeter(c.progress, c.work, api.ExportUnpacking)
	if err := c.set.Unpack(ctx, c.spool, c.diskFiles(), meter.report); err != nil {
		return abortCauseOr(ctx, err)
	}
	// The client has already printed the import notes. Notes that arise from inspecting the
	// unpacked disks are therefore sent as warnings.
	printed := len(c.work.Foreign.Notes)
	if c.detectFirmware(ctx) {
		c.planVariables(ctx)
	}
	err = c.inspectDisks(ctx)
	c.work.Warnings = append(c.work.Warnings, c.work.Foreign.Notes[printed:]...)
	return err
}

// fill copies the source disks to the new guest's disks, and verifies their checksums in parallel.
func (c *importJob) fill(ctx context.Context, l vm.Layout) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	defer watchTransferSpace(ctx, c.StateDir, cancel)()
	checked := make(chan struct{})
	go func() {
		defer close(checked)
		if _, err := c.set.VerifyManifest(ctx, c.diskFiles()...); err != nil {
			cancel(err)
		}
	}()
	err := c.copyDisks(ctx, l)
	if err != nil {
		cancel(err)
	}
	<-checked
	return abortCauseOr(ctx, err)
}

func (c *importJob) copyDisks(ctx context.Context, l vm.Layout) error {
	meter, before := newProgressMeter(c.progress, c.work, api.ExportReading), int64(0)
	for i, d := range c.guest.Disks {
		if d.File == "" {
			continue
		}
		source, err := c.set.ResolveDisk(d)
		if err != nil {
			return err
		}
		size := c.work.Foreign.Disks[i].Size
		to := l.DiskFile(specs.Disk{Name: c.work.Foreign.Disks[i].Name, Format: specs.FormatRaw}, false).Path
		report := func(fraction float64) { meter.report(before + int64(fraction*float64(size))) }
		if err := (disk.UntrustedImageConverter{Path: c.hardware.Host.QEMUImg}).CopyToRaw(ctx, source, to, report); err != nil {
			return fmt.Errorf("copy disk %s: %w", d.File, err)
		}
		before += size
	}
	return nil
}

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
	c.addFirewall(backup.Firewall)
	return err
}

// addFirewall converts the rules of Proxmox VE, if the source has them. Otherwise they stay listed as left out.
func (c *importJob) addFirewall(text []byte) {
	if text != nil {
		c.guest.AddProxmoxFirewall(text)
	}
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
		path := l.DiskFile(specs.Disk{Name: c.work.Foreign.Disks[i].Name, Format: specs.FormatRaw}, false).Path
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
		return c.board.backupTarget(name)
	}, meter.report)
	if err != nil {
		return abortCauseOr(ctx, fmt.Errorf("read the backup: %w", err))
	}
	return nil
}
