package transfer

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/service"
	"vmctl/node/service/snapshots"
	"vmctl/node/service/storage"
	"vmctl/snapshot"
	"vmctl/snapshot/repository"
	"vmctl/vm/disk"
	"vmctl/vm/localtime"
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
	work, err = e.exportArchive(ctx, g, file, o, progress)
	if err != nil {
		return work, errors.Join(fileError("export "+g.Name(), o.Path, err), file.Close())
	}
	if err := file.Finish(); err != nil {
		return work, fileError("export "+g.Name(), o.Path, err)
	}
	text := fmt.Sprintf("%s was exported to %s with its state as of %s", g.Name(), o.Path, localtime.Format(work.Guest.Time.Time))
	e.Journal.Record(events.Info, "guest-exported", g.Name(), text)
	work.Phase, work.Progress = api.SnapshotDone, 1
	return work, nil
}

func (e *Exporter) exportArchive(ctx context.Context, g *guest.Guest, file *repository.TarArchive, o api.ExportOptions,
	progress func(api.ImportExportProgress),
) (work api.ImportExportProgress, err error) {
	work.VM, work.Path = g.Name(), o.Path
	err = e.withSource(ctx, g, o, &work, progress, func(ctx context.Context, from exportSource) error {
		to, err := e.openArchiveStore(ctx, file, g.ID)
		if err != nil {
			return err
		}

		work.Phase = api.ExportWriting
		stored, err := from.Put(ctx, to, func(read, total int64) {
			update := work
			update.DoneBytes, update.TotalBytes, update.Progress = read, total, float64(read)/float64(max(total, 1))
			progress(update)
		})
		work.Guest, work.TotalBytes = exportedGuestView(stored.Record), stored.Bytes
		return err
	})
	return work, err
}

// openArchiveStore opens the repository in a new or an interrupted export.
func (e *Exporter) openArchiveStore(ctx context.Context, file *repository.TarArchive, guestID string) (*snapshot.Store, error) {
	repo, err := repository.Open(ctx, file, repository.Options{Exclusive: true})
	if errors.Is(err, repository.ErrNotFound) || errors.Is(err, repository.ErrUnreachable) {
		repo, err = repository.Init(ctx, file, repository.Options{Exclusive: true})
	}
	if err != nil {
		return nil, err
	}

	isReplicated, _ := e.Guests.StartGate().IsReplicated(guestID)
	if isReplicated { // the snapshot may be older than the second site
		if err := repo.SetReplicated(ctx, guestID, true); err != nil {
			return nil, err
		}
	}
	return snapshot.NewStore(repo), nil
}

func archivePreamble(name, uuid string) string {
	return fmt.Sprintf("This file is the virtual machine %q: its disks, hardware and boot files, and its memory if it ran.\n"+
		"`vmctl import FILE` makes it again on any host that has vmctl. Its UUID is %s.\n", name, uuid)
}
