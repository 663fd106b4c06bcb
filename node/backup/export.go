package backup

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"time"

	"golang.org/x/sys/unix"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/service"
	"vmctl/node/service/guests"
	"vmctl/node/service/hardware"
	"vmctl/node/service/storage"
	"vmctl/snapshot"
	"vmctl/snapshot/repository"
	"vmctl/vm/disk"
)

// ImportExporter exports guests to files and imports guests. It implements api.Exporter.
type ImportExporter struct {
	service.Base
	hardware  *hardware.Service
	storage   *storage.Service
	power     *guests.Power
	Snapshots *SnapshotManager
}

// NewImportExporter returns a ImportExporter.
func NewImportExporter(base service.Base, snapshots *SnapshotManager, hardware *hardware.Service, storage *storage.Service, power *guests.Power) *ImportExporter {
	return &ImportExporter{Base: base, Snapshots: snapshots, hardware: hardware, storage: storage, power: power}
}

// exportSnapshotTTL is the expiry of an export's temporary snapshot, in case the agent dies before
// removing it.
const exportSnapshotTTL = 24 * time.Hour

// ExportGuest writes a guest to a file or a block device of this node.
func (e *ImportExporter) ExportGuest(ctx context.Context, guestName string, o api.ExportOptions, progress func(api.ImportExportProgress)) (work api.ImportExportProgress, err error) {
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
		return e.exportForeign(ctx, g, o, progress)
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
	e.Journal.Record(events.Info, "guest-exported", g.Name(), fmt.Sprintf("%s was exported to %s with its state as of %s", g.Name(), o.Path, work.Guest.Time.Local().Format(time.DateTime)))
	work.Phase, work.Progress = api.SnapshotDone, 1
	return work, nil
}

func (e *ImportExporter) export(ctx context.Context, name string, file *repository.TarArchive, o api.ExportOptions, progress func(api.ImportExportProgress)) (work api.ImportExportProgress, err error) {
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
func (e *ImportExporter) snapshotForExport(ctx context.Context, name string, o api.ExportOptions, progress func(api.SnapshotProgress)) (from *snapshot.Store, snap snapshot.Snapshot, cleanup func() error, err error) {
	var info api.Snapshot
	cleanup = func() error { return nil }
	if o.Snapshot != "" {
		info, err = e.Snapshots.ShowSnapshot(ctx, name, o.Snapshot)
	} else {
		var taken api.SnapshotProgress
		taken, err = e.Snapshots.TakeSnapshot(ctx, name, api.SnapshotOptions{
			Name: "export-" + time.Now().Format("20060102-150405.000"), Description: "being exported", NoMemory: o.NoMemory, ExpiresSeconds: exportSnapshotTTL.Seconds(), Passing: true,
		}, progress)
		if err == nil {
			info = *taken.Result
			cleanup = func() error { return e.Snapshots.RemoveSnapshot(context.WithoutCancel(ctx), name, info.ID) }
		}
	}
	if err != nil {
		return nil, snap, cleanup, err
	}
	if from, snap, err = e.findLocal(ctx, info.ID); err != nil {
		err = errors.Join(err, cleanup())
	}
	return from, snap, cleanup, err
}

// findLocal returns the snapshot with the given ID on this node, and the store that holds it.
func (e *ImportExporter) findLocal(ctx context.Context, id string) (*snapshot.Store, snapshot.Snapshot, error) {
	store, err := e.Snapshots.LocalStore.Open(ctx)
	if err != nil {
		return nil, snapshot.Snapshot{}, err
	}
	list, err := store.List(ctx)
	if i := slices.IndexFunc(list, func(s snapshot.Snapshot) bool { return s.ID == id }); i >= 0 {
		return store, list[i], nil
	}
	return nil, snapshot.Snapshot{}, errors.Join(api.Errorf(api.NotFound, "the snapshot is not on this node"), err)
}

func checkAbsolutePath(path string) error {
	if !filepath.IsAbs(path) {
		return api.Errorf(api.Usage, "%q is not an absolute path", path)
	}
	return nil
}

func archivePreamble(name, uuid string) string {
	return fmt.Sprintf("This file is the virtual machine %q: its disks, hardware and boot files, and its memory if it ran.\n"+
		"`vmctl import FILE` makes it again on any host that has vmctl. Its UUID is %s.\n", name, uuid)
}

// fileError converts an error about an export file into an API error with a hint.
func fileError(op, path string, err error) error {
	op = fmt.Sprintf("%s: %s", op, path)
	switch {
	case isDirectory(path):
		return api.Errorf(api.Usage, "%s is a directory", op).WithHint("Give the name of a file in it, such as %s.", filepath.Join(path, "guest.vmctl"))
	case errors.Is(err, repository.ErrPartialExists):
		return api.Errorf(api.Conflict, "%s.part %v", op, repository.ErrPartialExists).WithHint("Use another name, or remove that file.")
	case errors.Is(err, fs.ErrExist):
		return api.Errorf(api.Conflict, "%s already exists", op).WithHint("Use another name, or remove that file.")
	case errors.Is(err, fs.ErrNotExist):
		return api.Errorf(api.NotFound, "%s: no such file or directory", op)
	case errors.Is(err, repository.ErrNotArchive):
		return api.Errorf(api.Usage, "%s: %v", op, repository.ErrNotArchive).WithHint("To use a disk image, run `vmctl vm create NAME --disk image=FILE`.")
	case errors.Is(err, unix.EFBIG):
		return api.Errorf(api.Failed, "%s: the file is too large for the file system", op).WithHint("FAT limits files to 4 GB. Use a disk with exFAT, ext4 or XFS.")
	case errors.Is(err, repository.ErrFull):
		return api.Errorf(api.Failed, "%s: not enough free space on the file system", op).WithHint("Free some space and run the command again; the export resumes where it stopped.")
	}
	return fmt.Errorf("%s: %w", op, err)
}

func isDirectory(path string) bool {
	info, err := os.Stat(path)
	return err == nil && info.IsDir()
}

func exportedGuestView(s snapshot.Snapshot) *api.ExportedGuest {
	v := &api.ExportedGuest{VM: s.Spec.Name, UUID: s.VM, Time: api.Time{Time: s.Time}, State: s.RunState, Memory: s.Memory, QEMU: s.QEMU, Machine: s.Spec.Machine, Bytes: s.Bytes, Disks: []api.SnapshotDisk{}}
	for _, d := range s.Disks {
		v.Disks = append(v.Disks, api.SnapshotDisk{Name: d.Name, Size: d.Size})
	}
	return v
}
