package transfer

import (
	"context"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"io/fs"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/vm/disk"
	"vmctl/vm/specs"
)

// exportDevice writes a guest's disk to a block device of this host, so that a physical machine can
// boot from it. If o.Replace is empty, exportDevice only returns a description of the device. To
// overwrite the device, the caller sets o.Replace to that description's Mark, a checksum that shows
// that the device is still the same.
func (e *Exporter) exportDevice(ctx context.Context, g *guest.Guest, o api.ExportOptions,
	progress func(api.ImportExportProgress),
) (work api.ImportExportProgress, err error) {
	name, err := selectDisk(g, o.Disk)
	if err != nil {
		return work, err
	}
	op := fmt.Sprintf("export %s to %s", g.Name(), o.Device)
	device, err := disk.OpenHostBlockDevice(ctx, o.Device)
	if errors.Is(err, fs.ErrNotExist) {
		return work, api.Errorf(api.NotFound, "%s: there is no such device", op)
	}
	if err != nil {
		return work, api.Errorf(api.Unsafe, "%s: %v", op, err)
	}
	defer func() { err = errors.Join(err, device.Close()) }()
	info := &api.TargetDevice{Path: device.Path, Name: device.Name, Size: device.Size, Contents: append([]string{}, device.Contents...)}
	identity := fmt.Appendf(nil, "%s %s %s %d %q", device.Path, device.Name, device.Serial, device.Size, device.Contents)
	info.Mark = fmt.Sprintf("%08x", crc32.ChecksumIEEE(identity))
	for _, d := range g.Spec().Disks {
		if d.Name == name && int64(d.Size) > device.Size {
			return work, api.Errorf(api.Conflict, "%s: the guest's disk is %v, but the device is only %v", op, d.Size, specs.Size(device.Size))
		}
	}
	if o.Replace == "" {
		work.VM, work.Device, work.Phase = g.Name(), info, api.MigrationChecked
		return work, nil
	}
	if o.Replace != info.Mark {
		return work, api.Errorf(api.Conflict, "%s: the device has changed since it was shown to you", op).WithHint("Check the device again.")
	}
	o.Disk = name
	work, err = e.runExportJob(ctx, g, o, progress, func(ctx context.Context, j *exportJob) error {
		err := j.source.Read(ctx, func(ctx context.Context) error { return j.writeDevice(ctx, name, device) })
		if err != nil {
			return fmt.Errorf("%s: %w", op, err)
		}
		e.Journal.Record(events.Info, "guest-exported", g.Name(), fmt.Sprintf("disk %s of %s was written to %s", name, g.Name(), device.Path))
		return nil
	})
	work.Device = info
	return work, err
}

// tailWipeSize is how many bytes are zeroed at the end of a device that is larger than the guest's
// disk. An old GPT has its backup copy there.
const tailWipeSize = 1 << 20

func (j *exportJob) writeDevice(ctx context.Context, name string, to *disk.HostBlockDevice) error {
	stream, err := j.disk(name)
	if err != nil {
		return err
	}
	size := stream.Size()
	if size > to.Size {
		return fmt.Errorf("the guest's disk is %v, but the device is only %v", specs.Size(size), specs.Size(to.Size))
	}
	buf := make([]byte, 4<<20)
	for at, done := int64(0), int64(0); at < size; {
		start, end, err := stream.NextDataRange(at)
		if errors.Is(err, io.EOF) {
			start, end, err = size, size, nil
		}
		if err == nil {
			err = to.Zero(at, start)
		}
		for at = start; at < end && err == nil; {
			if ctx.Err() != nil {
				return context.Cause(ctx)
			}
			piece := buf[:min(int64(len(buf)), end-at)]
			if _, err = stream.ReadAt(piece, at); err == nil || errors.Is(err, io.EOF) {
				_, err = to.WriteAt(piece, at)
			}
			at, done = at+int64(len(piece)), done+int64(len(piece))
			j.meter.report(done)
		}
		if err != nil {
			return err
		}
	}
	if err := to.Zero(max(size, to.Size-tailWipeSize), to.Size); err != nil {
		return err
	}
	return to.Sync()
}
