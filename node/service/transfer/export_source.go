package transfer

import (
	"context"
	"io"

	"vmctl/node/api"
	"vmctl/node/guest"
	"vmctl/node/operation"
	"vmctl/node/service/snapshots"
	"vmctl/snapshot"
	"vmctl/snapshot/repository"
	"vmctl/vm"
)

// exportSource is what an export reads: a snapshot, or a capture of the guest.
type exportSource interface {
	record() snapshot.Record
	// openDisk also returns how many bytes of the disk are not holes.
	openDisk(ctx context.Context, name string) (_ exportedDisk, dataSize int64, _ error)
	// IdleImage returns a file from which qemu-img can read an opened disk, if there is one.
	IdleImage(name string) (_ vm.DiskFile, isIdle bool)
	// Read calls read, and fails unless all that it has read belongs to one point in time.
	Read(ctx context.Context, read func(context.Context) error) error
	// Put writes the whole guest to a store.
	Put(ctx context.Context, to *snapshot.Store, progress func(read, total int64)) (snapshot.Snapshot, error)
}

// exportedDisk reads a disk, and can tell which ranges are holes.
type exportedDisk interface {
	io.ReaderAt
	Size() int64
	NextDataRange(from int64) (start, end int64, err error)
}

// withSource calls use with the snapshot that the options name, or with a capture. It notes in work which it is.
func (e *Exporter) withSource(ctx context.Context, g *guest.Guest, o api.ExportOptions, work *api.ImportExportProgress,
	progress func(api.ImportExportProgress), use func(context.Context, exportSource) error,
) error {
	if o.Snapshot == "" {
		work.Phase = api.SnapshotTaking
		progress(*work)
		return e.withCapture(ctx, g, o, func(ctx context.Context, capture *snapshots.Capture) error {
			work.Warnings = capture.Warnings
			return use(ctx, captureSource{capture})
		})
	}

	info, err := e.snapshots.ShowSnapshot(ctx, g.Name(), o.Snapshot)
	if err != nil {
		return err
	}
	store, snap, err := findLocal(ctx, e.snapshots.Local, info.ID)
	if err != nil {
		return err
	}
	work.Snapshot = snap.Name
	return use(ctx, snapshotSource{store, snap})
}

func (e *Exporter) withCapture(ctx context.Context, g *guest.Guest, o api.ExportOptions, use func(context.Context, *snapshots.Capture) error) error {
	return e.Guests.DoOnHost(ctx, operation.Export, func(ctx context.Context, op *guest.HostOperation) error {
		if err := op.Store(operation.ExportParams{Name: g.Name()}); err != nil {
			return err
		}

		options := api.SnapshotOptions{ // an import has a snapshot like that for a while
			Name: snapshots.TemporarySnapshotName(op.Header()), Description: "being exported",
			NoMemory: o.NoMemory, ExpiresSeconds: snapshots.TemporaryTTL.Seconds(),
		}
		return e.snapshots.WithCapture(ctx, g, "export", options, use)
	})
}

type captureSource struct{ *snapshots.Capture }

func (c captureSource) record() snapshot.Record { return c.Record }

func (c captureSource) openDisk(ctx context.Context, name string) (exportedDisk, int64, error) {
	contents, err := c.OpenDisk(ctx, name)
	if err != nil {
		return nil, 0, err
	}
	return contents, contents.DataSize(), nil
}

type snapshotSource struct {
	store *snapshot.Store
	snap  snapshot.Snapshot
}

func (s snapshotSource) record() snapshot.Record { return s.snap.Record }

func (s snapshotSource) openDisk(ctx context.Context, name string) (exportedDisk, int64, error) {
	dataSize, err := s.store.DiskDataSize(ctx, s.snap.Key, name)
	if err != nil {
		return nil, 0, err
	}
	stream, err := s.store.OpenDisk(ctx, s.snap.Key, name)
	return snapshotDisk{stream}, dataSize, err
}

func (snapshotSource) IdleImage(string) (vm.DiskFile, bool) { return vm.DiskFile{}, false }

func (snapshotSource) Read(ctx context.Context, read func(context.Context) error) error {
	return read(ctx)
}

func (s snapshotSource) Put(ctx context.Context, to *snapshot.Store, progress func(read, total int64)) (snapshot.Snapshot, error) {
	progress(0, s.snap.Bytes)
	return s.store.Copy(ctx, s.snap, to, func(read int64) { progress(read, s.snap.Bytes) })
}

// snapshotDisk makes a disk of a snapshot an exportedDisk.
type snapshotDisk struct {
	*repository.SnapshotStreamReader
}

func (d snapshotDisk) NextDataRange(from int64) (start, end int64, err error) {
	run, err := d.SnapshotStreamReader.NextDataRange(from)
	return run.Start, run.End, err
}
