package transfer

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"

	"golang.org/x/sys/unix"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/snapshot/repository"
	"vmctl/store/durable"
	"vmctl/vm/convert"
	"vmctl/vm/disk"
	"vmctl/vm/nbd"
	"vmctl/vm/specs"
)

// exportJob is the state of one export to another hypervisor's format or to a block device.
type exportJob struct {
	*Exporter
	name   string
	source exportSource
	disks  map[string]exportedDisk // those that are exported, by name
	meter  *progressMeter
	read   atomic.Int64 // data bytes read so far for VMDK output
}

// exportImage writes a guest as an OVA, or one of its disks as an image for another hypervisor.
func (e *Exporter) exportImage(ctx context.Context, g *guest.Guest, o api.ExportOptions,
	progress func(api.ImportExportProgress),
) (work api.ImportExportProgress, err error) {
	op := fmt.Sprintf("export %s", g.Name())
	if _, err := os.Lstat(o.Path); err == nil {
		return work, fileError(op, o.Path, fs.ErrExist)
	}
	diskName := ""
	if o.Format == api.ExportOVA {
		o.Disk = "" // it holds all
	} else {
		if diskName, err = selectDisk(g, o.Disk); err != nil {
			return work, err
		}
	}
	return e.runExportJob(ctx, g, o, progress, func(ctx context.Context, j *exportJob) error { return j.writeImage(ctx, diskName, o) })
}

// writeImage writes the file under a temporary name, and renames it once it is complete.
func (j *exportJob) writeImage(ctx context.Context, diskName string, o api.ExportOptions) (err error) {
	op := "export " + j.name
	part := o.Path + ".part"
	file, err := os.OpenFile(part, os.O_CREATE|os.O_EXCL|os.O_RDWR, 0o600) // nothing in these formats proves that vmctl wrote an existing file
	if errors.Is(err, fs.ErrExist) {
		err = repository.ErrPartialExists
	}
	if err != nil {
		return fileError(op, o.Path, err)
	}
	durable.BypassNFSCache(file)
	defer func() {
		if err != nil {
			err = errors.Join(err, os.Remove(part))
		}
	}()
	defer file.Close()
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	if disk.OnSameFileSystem(filepath.Dir(o.Path), j.StateDir) {
		defer watchTransferSpace(ctx, j.StateDir, cancel)()
	}
	err = j.source.Read(ctx, func(ctx context.Context) error {
		switch o.Format {
		case api.ExportOVA:
			return j.writeOVA(ctx, file)
		case api.ExportVMDK:
			_, err := j.writeVMDK(ctx, diskName, file)
			return err
		}
		return j.convertDisk(ctx, diskName, o.Format, file)
	})
	if err == nil {
		err = file.Sync()
	}
	if err == nil {
		err = renameNoReplace(part, o.Path)
	}
	if err != nil {
		return fileError(op, o.Path, abortCauseOr(ctx, err))
	}
	j.Journal.Record(events.Info, "guest-exported", j.name, fmt.Sprintf("%s was exported to %s", j.name, o.Path))
	return nil
}

// renameNoReplace durably renames part to path. It fails if path exists.
func renameNoReplace(part, path string) error {
	err := unix.Renameat2(unix.AT_FDCWD, part, unix.AT_FDCWD, path, unix.RENAME_NOREPLACE)
	if errors.Is(err, unix.EINVAL) { // the file system lacks RENAME_NOREPLACE
		if _, statErr := os.Lstat(path); statErr == nil {
			return fs.ErrExist
		}
		err = os.Rename(part, path)
	}
	if err != nil {
		return err
	}
	return disk.SyncDirectory(filepath.Dir(path))
}

// runExportJob calls write with a job for the snapshot that the options name, or for a capture without memory.
func (e *Exporter) runExportJob(ctx context.Context, g *guest.Guest, o api.ExportOptions, progress func(api.ImportExportProgress),
	write func(context.Context, *exportJob) error,
) (work api.ImportExportProgress, err error) {
	work.VM, work.Path, o.NoMemory = g.Name(), o.Path, true
	err = e.withSource(ctx, g, o, &work, progress, func(ctx context.Context, from exportSource) error {
		job := &exportJob{Exporter: e, name: g.Name(), source: from, disks: map[string]exportedDisk{}}
		record := from.record()
		for i, d := range record.Disks {
			onBoard := i < len(record.Spec.Disks) && record.Spec.Disks[i].IsFirmwareOrTPM()
			if onBoard || o.Disk != "" && o.Disk != d.Name {
				continue
			}
			opened, dataSize, err := from.openDisk(ctx, d.Name)
			if err != nil {
				return err
			}
			job.disks[d.Name] = opened
			work.TotalBytes += dataSize
		}

		work.Phase, work.Guest = api.ExportWriting, exportedGuestView(record)
		work.Guest.Memory, work.Guest.Bytes = false, cmp.Or(record.Bytes, work.TotalBytes)
		work.Warnings = append(work.Warnings, portabilityWarnings(record.Spec)...)
		progress(work)

		job.meter = newProgressMeter(progress, work, api.ExportWriting)
		return write(ctx, job)
	})
	if err == nil {
		work.Phase, work.Progress = api.SnapshotDone, 1
	}
	return work, err
}

// portabilityWarnings returns a warning for each setting that the guest may need to boot, but that
// an export for another hypervisor cannot hold.
func portabilityWarnings(s specs.Spec) (warnings []string) {
	if s.TPM != nil && *s.TPM {
		warnings = append(warnings, "its TPM is not exported: a disk locked by the TPM, for example with BitLocker, will need its recovery key")
	}
	if s.Firmware == convert.UEFI {
		warnings = append(warnings, `its UEFI variables are not exported: the destination needs UEFI, and boots the loader in \EFI\BOOT on the disk`)
	}
	if len(s.Boot) > 0 {
		warnings = append(warnings, "its boot order is not exported: "+strings.Join(s.Boot, ", "))
	}
	for i, n := range s.NICs {
		if n.VLAN != 0 {
			warnings = append(warnings, fmt.Sprintf("nic %d must be put in VLAN %d on the destination", i, n.VLAN))
		}
	}
	if len(s.AllowIn)+len(s.AllowOut) > 0 {
		warnings = append(warnings, "its firewall is not exported: on the destination, all its ports are open")
	}
	if s.Kernel != "" {
		warnings = append(warnings, "its --kernel is not exported: the disk needs its own boot loader and kernel")
	}
	return warnings
}

// selectDisk returns the name of the requested disk, or of the guest's only disk if name is empty.
func selectDisk(g *guest.Guest, name string) (string, error) {
	var names []string
	disks := slices.DeleteFunc(slices.Clone(g.Spec().Disks), specs.Disk.IsFirmwareOrTPM)
	for _, d := range disks {
		if d.Name == name || name == "" && len(disks) == 1 {
			return d.Name, nil
		}
		names = append(names, d.Name)
	}
	switch {
	case len(names) == 0:
		return "", api.Errorf(api.Conflict, "export %s: it has no disk", g.Name())
	case name != "":
		return "", api.Errorf(api.NotFound, "export %s: it has no disk %s, only %s", g.Name(), name, strings.Join(names, ", "))
	}
	return "", api.Errorf(api.Usage, "export %s: it has %d disks, and this export holds only one: %s", g.Name(), len(names), strings.Join(names, ", ")).
		WithHint("Select one, for example --disk %s. An OVA holds all disks.", names[0])
}

// disk returns one of the exported disks. A snapshot may lack a disk that its guest has.
func (j *exportJob) disk(name string) (exportedDisk, error) {
	opened, found := j.disks[name]
	if !found {
		return nil, api.Errorf(api.NotFound, "export %s: the snapshot has no disk %s", j.name, name)
	}
	return opened, nil
}

// countingDisk counts the bytes that are read from a disk.
type countingDisk struct {
	exportedDisk
	read *atomic.Int64
}

func (c countingDisk) ReadAt(p []byte, off int64) (int, error) {
	n, err := c.exportedDisk.ReadAt(p, off)
	c.read.Add(int64(n))
	return n, err
}

func (j *exportJob) writeVMDK(ctx context.Context, name string, to io.Writer) (int64, error) {
	from, err := j.disk(name)
	if err != nil {
		return 0, err
	}
	id := crc32.ChecksumIEEE([]byte(j.source.record().ID + name))
	return convert.WriteVMDK(ctx, to, countingDisk{from, &j.read}, from.Size(), id, func(int64) { j.meter.report(j.read.Load()) })
}

func (j *exportJob) writeOVA(ctx context.Context, file *os.File) error {
	record := j.source.record()
	s := record.Spec
	g := convert.SourceGuest{Name: s.Name, CPUs: s.CPUs, Memory: int64(s.Memory), Firmware: cmp.Or(s.Firmware, convert.BIOS), OS: s.OS}
	var names []string
	for i, d := range record.Disks {
		if s.Disks[i].IsFirmwareOrTPM() {
			continue
		}
		names = append(names, d.Name)
		g.Disks = append(g.Disks, convert.Disk{File: fmt.Sprintf("%s-disk%d.vmdk", s.Name, i+1), Size: d.Size})
	}
	for _, n := range s.NICs {
		nic := convert.NIC{MAC: n.MAC, Network: cmp.Or(n.Bridge, n.Tap, "NAT"), VLAN: n.VLAN}
		nic.Network = nic.Segment() // an OVF has no VLANs
		g.NICs = append(g.NICs, nic)
	}
	return convert.WriteOVA(file, g, func(i int, to io.Writer) (int64, error) { return j.writeVMDK(ctx, names[i], to) })
}

// nbdDisk is a disk as a read-only NBD device for qemu-img.
type nbdDisk struct{ exportedDisk }

var _ nbd.SparseDevice = nbdDisk{}

func (s nbdDisk) ReadAt(p []byte, off int64) (int, error) {
	n, err := s.exportedDisk.ReadAt(p, off)
	if errors.Is(err, io.EOF) {
		clear(p[n:])
		return len(p), nil
	}
	return n, err
}

func (nbdDisk) WriteAt([]byte, int64) (int, error) { return 0, unix.EPERM }

func (nbdDisk) Discard(int64, int64, bool) error { return unix.EPERM }

func (nbdDisk) Flush() error { return nil }

// convertDisk writes a disk in the given format with qemu-img, which reads a stopped guest's image itself, and anything else over NBD.
func (j *exportJob) convertDisk(ctx context.Context, name, format string, target *os.File) error {
	from, err := j.disk(name)
	if err != nil {
		return err
	}
	report := func(fraction float64) { j.meter.report(int64(fraction * float64(j.meter.work.TotalBytes))) }
	if image, isIdle := j.source.IdleImage(name); isIdle {
		return disk.QEMUImg{Path: j.qemuImg}.Export(ctx, image.Path, image.Format, target, format, report)
	}

	dir, err := os.MkdirTemp("", "vmctl-export-") // use the system's temporary directory, because the path of a Unix socket must be short
	if err != nil {
		return err
	}
	defer os.RemoveAll(dir)
	socket := filepath.Join(dir, "disk")
	listener, err := net.Listen("unix", socket)
	if err != nil {
		return err
	}
	serving, stop := context.WithCancel(ctx)
	served := make(chan error, 1)
	go func() {
		served <- nbd.NewServer(map[string]nbd.Export{"": {Device: nbdDisk{from}, ReadOnly: true}}, j.Log).Serve(serving, listener)
	}()
	err = (disk.UntrustedImageConverter{Path: j.qemuImg}).CopyFromNBD(ctx, socket, target, format, report)
	stop()
	<-served // the NBD server's error after stop is not a failure
	return err
}
