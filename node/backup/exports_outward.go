package backup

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
	"vmctl/snapshot"
	"vmctl/snapshot/nbd"
	"vmctl/snapshot/repository"
	"vmctl/vm"
	"vmctl/vm/convert"
	"vmctl/vm/disk"
)

// exportJob is the state of one export to another hypervisor's format or to a block device.
type leaving struct {
	*Exports
	name string
	from *snapshot.Shelf
	one  snapshot.Snapshot
	said *pace
	read atomic.Int64 // data bytes read so far for VMDK output
}

// exportForeign writes a guest as an OVA, or one of its disks as an image for another hypervisor.
func (e *Exports) exportForeign(ctx context.Context, g *guest.Guest, o api.ExportOptions, tell func(api.ExportWork)) (work api.ExportWork, err error) {
	what := fmt.Sprintf("export %s", g.Name())
	if _, err := os.Lstat(o.Path); err == nil {
		return work, exportsExplain(what, o.Path, fs.ErrExist)
	}
	only := ""
	if o.Format != api.ExportOVA {
		if only, err = oneDisk(g, o.Disk); err != nil {
			return work, err
		}
	}
	l, work, drop, err := e.leave(ctx, g, o, tell)
	if err != nil {
		return work, err
	}
	defer func() { err = errors.Join(err, drop()) }()
	part := o.Path + ".part"
	file, err := os.OpenFile(part, os.O_CREATE|os.O_TRUNC|os.O_RDWR|unix.O_NOFOLLOW, 0o600)
	if err != nil {
		return work, exportsExplain(what, o.Path, err)
	}
	defer func() {
		if err != nil {
			err = errors.Join(err, os.Remove(part))
		}
	}()
	defer file.Close()
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	if disk.Same(filepath.Dir(o.Path), e.Commands.StateDir) {
		defer guardRoom(ctx, e.Commands.StateDir, cancel)()
	}
	switch o.Format {
	case api.ExportOVA:
		err = l.ova(ctx, file)
	case api.ExportVMDK:
		_, err = l.vmdk(ctx, only, file)
	default:
		err = l.convert(ctx, only, o.Format, part)
	}
	if err == nil {
		err = file.Sync()
	}
	if err == nil {
		err = nameNew(part, o.Path)
	}
	if err != nil {
		return work, exportsExplain(what, o.Path, exportsBecause(ctx, err))
	}
	e.Commands.Journal.Record(events.Info, "guest-exported", g.Name(), fmt.Sprintf("%s was exported to %s", g.Name(), o.Path))
	work.Phase, work.Progress = api.SnapshotDone, 1
	return work, nil
}

// renameNoReplace durably renames part to path. It fails if path exists.
func nameNew(part, path string) error {
	err := unix.Renameat2(unix.AT_FDCWD, part, unix.AT_FDCWD, path, unix.RENAME_NOREPLACE)
	if errors.Is(err, unix.EINVAL) { // the file system lacks RENAME_NOREPLACE
		if _, there := os.Lstat(path); there == nil {
			return fs.ErrExist
		}
		err = os.Rename(part, path)
	}
	if err != nil {
		return err
	}
	return disk.SyncDirectory(filepath.Dir(path))
}

// beginExport returns a job for the snapshot that the options name, or for a new snapshot without
// memory. cleanup removes the new snapshot.
func (e *Exports) leave(ctx context.Context, g *guest.Guest, o api.ExportOptions, tell func(api.ExportWork)) (l *leaving, work api.ExportWork, drop func() error, err error) {
	work.Path, o.NoMemory = o.Path, true
	from, one, drop, err := e.instant(ctx, g.Name(), o, func(s api.SnapshotWork) { work.SnapshotWork = s; tell(work) })
	if err != nil {
		return nil, work, drop, err
	}
	work.SnapshotWork, work.Guest = api.SnapshotWork{VM: g.Name(), Snapshot: one.Name, Phase: api.ExportWriting}, view(one)
	work.Guest.Memory, work.Warnings = false, leftBehind(one.Spec)
	for i, d := range one.Disks {
		onBoard := i < len(one.Spec.Disks) && one.Spec.Disks[i].OnBoard()
		if onBoard || o.Disk != "" && o.Disk != d.Name {
			continue
		}
		size, err := from.DataSize(ctx, one.Key, d.Name)
		if err != nil {
			return nil, work, nil, errors.Join(err, drop())
		}
		work.TotalBytes += size
	}
	tell(work)
	return &leaving{Exports: e, name: g.Name(), from: from, one: one, said: newPace(tell, work, api.ExportWriting)}, work, drop, nil
}

// portabilityWarnings lists settings that the guest may need to boot and that foreign formats
// cannot hold.
func leftBehind(s vm.Spec) (warnings []string) {
	if s.TPM != nil && *s.TPM {
		warnings = append(warnings, "its TPM stays here: a disk that is locked by it, as by BitLocker, needs its recovery key there")
	}
	if s.Firmware == convert.UEFI {
		warnings = append(warnings, `its UEFI variables stay here: the other machine needs UEFI, and boots what the disk has in \EFI\BOOT`)
	}
	if len(s.Boot) > 0 {
		warnings = append(warnings, "its order of booting stays here: "+strings.Join(s.Boot, ", "))
	}
	for i, n := range s.NICs {
		if n.VLAN != 0 {
			warnings = append(warnings, fmt.Sprintf("card %d has to be put in VLAN %d there", i, n.VLAN))
		}
	}
	if s.Kernel != "" {
		warnings = append(warnings, "its --kernel stays here: the disk needs a boot loader and a kernel of its own")
	}
	return warnings
}

// selectDisk returns the name of the requested disk, or of the guest's only disk if name is empty.
func oneDisk(g *guest.Guest, name string) (string, error) {
	var names []string
	disks := slices.DeleteFunc(slices.Clone(g.Spec().Disks), vm.Disk.OnBoard)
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
		return "", api.Errorf(api.NotFound, "export %s: it has no disk %s, but %s", g.Name(), name, strings.Join(names, ", "))
	}
	return "", api.Errorf(api.Usage, "export %s: it has %d disks, and this takes one: %s", g.Name(), len(names), strings.Join(names, ", ")).
		WithHint("Say which: --disk %s. An OVA takes all of them.", names[0])
}

// sparseDisk is a snapshot's disk that reports its holes.
type content struct{ *repository.Stream }

// Data implements convert.VmdkDisk and nbd.Sparse.
func (c content) Data(from int64) (start, end int64, err error) {
	run, err := c.Stream.Data(from)
	return run.Start, run.End, err
}

// countingDisk is a sparseDisk that counts the bytes read from it.
type counted struct {
	content
	read *atomic.Int64
}

func (c counted) ReadAt(p []byte, off int64) (int, error) {
	n, err := c.content.ReadAt(p, off)
	c.read.Add(int64(n))
	return n, err
}

func (l *leaving) vmdk(ctx context.Context, name string, to io.Writer) (int64, error) {
	stream, err := l.from.OpenDisk(ctx, l.one.Key, name)
	if err != nil {
		return 0, err
	}
	id := crc32.ChecksumIEEE([]byte(l.one.ID + name))
	return convert.VmdkWrite(ctx, to, counted{content{stream}, &l.read}, stream.Size(), id, func(int64) { l.said.bytes(l.read.Load()) })
}

func (l *leaving) ova(ctx context.Context, file *os.File) error {
	s := l.one.Spec
	g := convert.Guest{Name: s.Name, CPUs: s.CPUs, Memory: int64(s.Memory), Firmware: cmp.Or(s.Firmware, convert.BIOS), System: s.OS}
	var names []string
	for i, d := range l.one.Disks {
		if s.Disks[i].OnBoard() {
			continue
		}
		names = append(names, d.Name)
		g.Disks = append(g.Disks, convert.Disk{File: fmt.Sprintf("%s-disk%d.vmdk", s.Name, i+1), Size: d.Size})
	}
	for _, n := range s.NICs {
		g.NICs = append(g.NICs, convert.NIC{MAC: n.MAC, Network: cmp.Or(n.Bridge, "NAT")})
	}
	return convert.Write(file, g, func(i int, to io.Writer) (int64, error) { return l.vmdk(ctx, names[i], to) })
}

// nbdDisk is a snapshot's disk as a read-only NBD device for qemu-img.
type shown struct{ content }

var _ nbd.Sparse = shown{}

func (s shown) ReadAt(p []byte, off int64) (int, error) {
	n, err := s.Stream.ReadAt(p, off)
	if errors.Is(err, io.EOF) {
		clear(p[n:])
		return len(p), nil
	}
	return n, err
}
func (shown) WriteAt([]byte, int64) (int, error) { return 0, unix.EPERM }
func (shown) Discard(int64, int64, bool) error   { return unix.EPERM }
func (shown) Flush() error                       { return nil }

// convertDisk writes a disk in the given format with qemu-img, which reads the disk over NBD.
func (l *leaving) convert(ctx context.Context, name, format, path string) error {
	stream, err := l.from.OpenDisk(ctx, l.one.Key, name)
	if err != nil {
		return err
	}
	dir, err := os.MkdirTemp("", "vmctl-export-") // socket paths must be short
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
		served <- nbd.NewServer(map[string]nbd.Export{"": {Device: shown{content{stream}}, ReadOnly: true}}, l.Commands.Log).Serve(serving, listener)
	}()
	err = (disk.MediaTool{Path: l.Commands.Host.QEMUImg}).Save(ctx, socket, format, path, func(part float64) { l.said.bytes(int64(part * float64(l.said.work.TotalBytes))) })
	stop()
	<-served // an error from the shutdown is not a failure
	return err
}

// exportDevice writes a guest's disk to a block device of this host, so that a physical machine can
// boot from it. Without o.Replace it only describes the device; o.Replace must repeat the Mark of
// that description.
func (e *Exports) exportDevice(ctx context.Context, g *guest.Guest, o api.ExportOptions, tell func(api.ExportWork)) (work api.ExportWork, err error) {
	name, err := oneDisk(g, o.Disk)
	if err != nil {
		return work, err
	}
	what := fmt.Sprintf("export %s to %s", g.Name(), o.Device)
	device, err := disk.OpenDevice(ctx, o.Device)
	if errors.Is(err, fs.ErrNotExist) {
		return work, api.Errorf(api.NotFound, "%s: there is no such device", what)
	}
	if err != nil {
		return work, api.Errorf(api.Unsafe, "%s: %v", what, err)
	}
	defer func() { err = errors.Join(err, device.Close()) }()
	about := &api.TargetDevice{Path: device.Path, Name: device.Name, Size: device.Size, Contents: append([]string{}, device.Contents...)}
	about.Mark = fmt.Sprintf("%08x", crc32.ChecksumIEEE(fmt.Appendf(nil, "%s %s %s %d %q", device.Path, device.Name, device.Serial, device.Size, device.Contents)))
	for _, d := range g.Spec().Disks {
		if d.Name == name && int64(d.Size) > device.Size {
			return work, api.Errorf(api.Conflict, "%s: the guest's disk has %v, and that one %v", what, d.Size, vm.Size(device.Size))
		}
	}
	if o.Replace == "" {
		work.VM, work.Device, work.Phase = g.Name(), about, api.MigrationChecked
		return work, nil
	}
	if o.Replace != about.Mark {
		return work, api.Errorf(api.Conflict, "%s: it is not the disk any more that you were shown", what).WithHint("Look at it again.")
	}
	o.Disk = name
	l, work, drop, err := e.leave(ctx, g, o, tell)
	if err != nil {
		return work, err
	}
	defer func() { err = errors.Join(err, drop()) }()
	work.Device = about
	if err := l.device(ctx, name, device); err != nil {
		return work, fmt.Errorf("%s: %w", what, err)
	}
	e.Commands.Journal.Record(events.Info, "guest-exported", g.Name(), fmt.Sprintf("disk %s of %s was written to %s", name, g.Name(), device.Path))
	work.Phase, work.Progress = api.SnapshotDone, 1
	return work, nil
}

// tailWipeSize is how many bytes are zeroed at the end of a device that is larger than the guest's
// disk. An old GPT has its backup copy there.
const tail = 1 << 20

func (l *leaving) device(ctx context.Context, name string, to *disk.Device) error {
	stream, err := l.from.OpenDisk(ctx, l.one.Key, name)
	if err != nil {
		return err
	}
	size := stream.Size()
	if size > to.Size {
		return fmt.Errorf("the guest's disk has %v, and that one %v", vm.Size(size), vm.Size(to.Size))
	}
	part := make([]byte, 4<<20)
	for at, done := int64(0), int64(0); at < size; {
		run, err := stream.Data(at)
		if errors.Is(err, io.EOF) {
			run.Start, run.End, err = size, size, nil
		}
		if err == nil {
			err = to.Zero(at, run.Start)
		}
		for at = run.Start; at < run.End && err == nil; {
			if ctx.Err() != nil {
				return context.Cause(ctx)
			}
			piece := part[:min(int64(len(part)), run.End-at)]
			if _, err = stream.ReadAt(piece, at); err == nil || errors.Is(err, io.EOF) {
				_, err = to.WriteAt(piece, at)
			}
			at, done = at+int64(len(piece)), done+int64(len(piece))
			l.said.bytes(done)
		}
		if err != nil {
			return err
		}
	}
	if err := to.Zero(max(size, to.Size-tail), to.Size); err != nil {
		return err
	}
	return to.Sync()
}
