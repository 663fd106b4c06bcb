package transfer

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"sync"
	"time"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/operation"
	"vmctl/node/service"
	"vmctl/node/service/snapshots"
	"vmctl/node/service/storage"
	"vmctl/snapshot"
	"vmctl/snapshot/repository"
	"vmctl/vm/disk"
)

// Exporter writes guests to files and block devices.
type Exporter struct {
	service.Base
	snapshots *snapshots.Service
	storage   *storage.Service
	qemuImg   string
}

// NewExporter returns an Exporter. qemuImg is the path of qemu-img.
func NewExporter(base service.Base, snapshots *snapshots.Service, storage *storage.Service, qemuImg string) *Exporter {
	return &Exporter{Base: base, snapshots: snapshots, storage: storage, qemuImg: qemuImg}
}

// ExportGuest writes a guest to a file or a block device of this node.
func (e *Exporter) ExportGuest(ctx context.Context, guestName string, o api.ExportOptions,
	progress func(api.ImportExportProgress),
) (work api.ImportExportProgress, err error) {
	if g, err := e.Guests.Lookup(guestName); err == nil && g.State().Owner() != "" && !g.IsOwner() {
		return work, api.Errorf(api.Conflict, "export %s: its disks are on node %s", g.Name(), g.OwnerName()).
			WithHint("Run the command on %s, or with --node %[1]s. The file is written there.", g.OwnerName())
	}
	g, err := e.OwnedGuest(guestName)
	if err != nil {
		return work, err
	}
	if o.Device != "" {
		return e.exportDevice(ctx, g, o, progress)
	}
	if err := checkAbsolutePath(o.Path); err != nil {
		return work, err
	}
	if err := e.storage.CheckOutsideGuestDirs("export "+g.Name(), o.Path); err != nil {
		return work, err
	}
	if o.Format != "" && o.Format != api.ExportVmctl {
		return e.exportImage(ctx, g, o, progress)
	}
	file, err := repository.CreateArchive(o.Path, archivePreamble(g.Name(), g.ID))
	if err != nil {
		return work, fileError("export "+g.Name(), o.Path, err)
	}
	if disk.OnSameFileSystem(filepath.Dir(o.Path), e.StateDir) {
		file.ReservedBytesFor = snapshot.ReservedFreeBytes
	}
	work, err = e.export(ctx, g.Name(), file, o, progress)
	if err != nil {
		return work, errors.Join(fileError("export "+g.Name(), o.Path, err), file.Close())
	}
	if err := file.Finish(); err != nil {
		return work, fileError("export "+g.Name(), o.Path, err)
	}
	text := fmt.Sprintf("%s was exported to %s with its state as of %s", g.Name(), o.Path, work.Guest.Time.Local().Format(time.DateTime))
	e.Journal.Record(events.Info, "guest-exported", g.Name(), text)
	work.Phase, work.Progress = api.SnapshotDone, 1
	return work, nil
}

func (e *Exporter) export(ctx context.Context, name string, file *repository.TarArchive, o api.ExportOptions,
	progress func(api.ImportExportProgress),
) (work api.ImportExportProgress, err error) {
	work.Path = o.Path
	from, snap, cleanup, err := e.snapshotForExport(ctx, name, o, func(s api.SnapshotProgress) { work.SnapshotWork = s; progress(work) })
	if err != nil {
		return work, err
	}
	defer func() { err = errors.Join(err, cleanup()) }()
	repo, err := repository.Open(ctx, file, repository.Options{Exclusive: true})
	if errors.Is(err, repository.ErrNotFound) || errors.Is(err, repository.ErrUnreachable) {
		repo, err = repository.Init(ctx, file, repository.Options{Exclusive: true})
	}
	if err != nil {
		return work, err
	}
	work.SnapshotWork = api.SnapshotProgress{VM: name, Snapshot: snap.Name, Phase: api.ExportWriting, TotalBytes: snap.Bytes}
	progress(work)
	copied, err := from.Copy(ctx, snap, snapshot.NewStore(repo), func(read int64) {
		update := work
		update.DoneBytes, update.Progress = read, float64(read)/float64(max(snap.Bytes, 1))
		progress(update)
	})
	work.Guest = exportedGuestView(copied)
	return work, err
}

// snapshotForExport returns the snapshot that the options name, or takes a temporary snapshot.
// cleanup removes the temporary snapshot.
func (e *Exporter) snapshotForExport(ctx context.Context, name string, o api.ExportOptions,
	progress func(api.SnapshotProgress),
) (from *snapshot.Store, snap snapshot.Snapshot, cleanup func() error, err error) {
	var info api.Snapshot
	cleanup = func() error { return nil }
	if o.Snapshot != "" {
		info, err = e.snapshots.ShowSnapshot(ctx, name, o.Snapshot)
	} else {
		info, cleanup, err = e.takeTemporarySnapshot(ctx, name, o, progress)
	}
	if err != nil {
		return nil, snap, cleanup, err
	}
	if from, snap, err = findLocal(ctx, e.snapshots.Local, info.ID); err != nil {
		err = errors.Join(err, cleanup())
	}
	return from, snap, cleanup, err
}

func (e *Exporter) takeTemporarySnapshot(ctx context.Context, name string, o api.ExportOptions,
	progress func(api.SnapshotProgress),
) (_ api.Snapshot, cleanup func() error, err error) {
	ctx, op := e.Guests.BeginOnHost(ctx, operation.Export)
	options := api.SnapshotOptions{Description: "being exported", NoMemory: o.NoMemory, ExpiresSeconds: snapshots.TemporaryTTL.Seconds(), Passing: true}
	var taken api.SnapshotProgress
	options.Name = snapshots.TemporarySnapshotName(op.Header())
	err = op.Store(operation.ExportParams{Name: name, TemporarySnapshot: options.Name})
	if err == nil {
		taken, err = e.snapshots.TakeSnapshot(ctx, name, options, progress)
	}
	if err != nil {
		op.End()
		return api.Snapshot{}, func() error { return nil }, err
	}
	return *taken.Result, sync.OnceValue(func() error {
		defer op.End()
		return e.snapshots.RemoveSnapshot(context.WithoutCancel(ctx), name, taken.Result.ID)
	}), nil
}

func archivePreamble(name, uuid string) string {
	return fmt.Sprintf("This file is the virtual machine %q: its disks, hardware and boot files, and its memory if it ran.\n"+
		"`vmctl import FILE` makes it again on any host that has vmctl. Its UUID is %s.\n", name, uuid)
}
