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
	"vmctl/snapshot"
	"vmctl/snapshot/repository"
	"vmctl/vm/disk"
)

// Exports exports guests to files and imports guests. It implements api.Exporter.
type Exports struct {
	Commands  service.Beside
	Snapshots *Snapshots
}

// exportSnapshotTTL is the expiry of an export's temporary snapshot, in case the agent dies before
// removing it.
const exportsKept = 24 * time.Hour

// ExportGuest implements api.Exporter.
func (e *Exports) ExportGuest(ctx context.Context, name string, o api.ExportOptions, tell func(api.ExportWork)) (work api.ExportWork, err error) {
	g, err := e.Commands.Own(name)
	if err != nil {
		return work, err
	}
	if o.Device != "" {
		return e.exportDevice(ctx, g, o, tell)
	}
	if err := checkPath(o.Path); err != nil {
		return work, err
	}
	if err := e.Commands.CheckUserPath("export "+g.Name(), o.Path); err != nil {
		return work, err
	}
	if o.Format != "" && o.Format != api.ExportVmctl {
		return e.exportForeign(ctx, g, o, tell)
	}
	file, err := repository.Create(o.Path, introduction(g.Name(), g.ID))
	if err != nil {
		return work, exportsExplain("export "+g.Name(), o.Path, err)
	}
	if disk.Same(filepath.Dir(o.Path), e.Commands.StateDir) {
		file.Leave = snapshot.Spare
	}
	work, err = e.export(ctx, g.Name(), file, o, tell)
	if err != nil {
		return work, errors.Join(exportsExplain("export "+g.Name(), o.Path, err), file.Close())
	}
	if err := file.Finish(); err != nil {
		return work, exportsExplain("export "+g.Name(), o.Path, err)
	}
	e.Commands.Journal.Record(events.Info, "guest-exported", g.Name(), fmt.Sprintf("%s was exported to %s, as it was at %s", g.Name(), o.Path, work.Guest.Time.Local().Format(time.DateTime)))
	work.Phase, work.Progress = api.SnapshotDone, 1
	return work, nil
}

func (e *Exports) export(ctx context.Context, name string, file *repository.File, o api.ExportOptions, tell func(api.ExportWork)) (work api.ExportWork, err error) {
	work.Path = o.Path
	from, one, drop, err := e.instant(ctx, name, o, func(s api.SnapshotWork) { work.SnapshotWork = s; tell(work) })
	if err != nil {
		return work, err
	}
	defer func() { err = errors.Join(err, drop()) }()
	opened, err := repository.Open(ctx, file, repository.Options{Alone: true})
	if errors.Is(err, repository.ErrNotFound) || errors.Is(err, repository.ErrAway) {
		opened, err = repository.Init(ctx, file, repository.Options{Alone: true})
	}
	if err != nil {
		return work, err
	}
	work.SnapshotWork = api.SnapshotWork{VM: name, Snapshot: one.Name, Phase: api.ExportWriting, TotalBytes: one.Bytes}
	tell(work)
	made, err := from.Copy(ctx, one, snapshot.NewShelf(opened), func(read int64) {
		now := work
		now.DoneBytes, now.Progress = read, float64(read)/float64(max(one.Bytes, 1))
		tell(now)
	})
	work.Guest = view(made)
	return work, err
}

// snapshotForExport returns the snapshot that the options name, or takes a temporary snapshot.
// cleanup removes the temporary snapshot.
func (e *Exports) instant(ctx context.Context, name string, o api.ExportOptions, tell func(api.SnapshotWork)) (from *snapshot.Shelf, one snapshot.Snapshot, drop func() error, err error) {
	var of api.Snapshot
	drop = func() error { return nil }
	if o.Snapshot != "" {
		of, err = e.Snapshots.ShowSnapshot(ctx, name, o.Snapshot)
	} else {
		var taken api.SnapshotWork
		taken, err = e.Snapshots.TakeSnapshot(ctx, name, api.SnapshotOptions{
			Name: "export-" + time.Now().Format("20060102-150405.000"), Description: "being exported", NoMemory: o.NoMemory, ExpiresSeconds: exportsKept.Seconds(), Passing: true,
		}, tell)
		if err == nil {
			of = *taken.Result
			drop = func() error { return e.Snapshots.RemoveSnapshot(context.WithoutCancel(ctx), name, of.ID) }
		}
	}
	if err != nil {
		return nil, one, drop, err
	}
	if from, one, err = e.local(ctx, of.ID); err != nil {
		err = errors.Join(err, drop())
	}
	return from, one, drop, err
}

// findLocal returns the snapshot with the given ID on this node, and the store that holds it.
func (e *Exports) local(ctx context.Context, id string) (*snapshot.Shelf, snapshot.Snapshot, error) {
	shelf, err := e.Snapshots.Local.Shelf(ctx)
	if err != nil {
		return nil, snapshot.Snapshot{}, err
	}
	list, err := shelf.List(ctx)
	if i := slices.IndexFunc(list, func(s snapshot.Snapshot) bool { return s.ID == id }); i >= 0 {
		return shelf, list[i], nil
	}
	return nil, snapshot.Snapshot{}, errors.Join(api.Errorf(api.NotFound, "the snapshot is not on this node"), err)
}

func checkPath(path string) error {
	if !filepath.IsAbs(path) {
		return api.Errorf(api.Usage, "%q is no absolute path", path)
	}
	return nil
}

func introduction(name, uuid string) string {
	return fmt.Sprintf("This file is the virtual machine %q: its disks, hardware and boot files, and its memory if it ran.\n"+
		"`vmctl import FILE` makes it again on any host that has vmctl. Its UUID is %s.\n", name, uuid)
}

// fileError converts an error about an export file into an API error with a hint.
func exportsExplain(what, path string, err error) error {
	what = fmt.Sprintf("%s: %s", what, path)
	switch {
	case isDirectory(path):
		return api.Errorf(api.Usage, "%s is a directory", what).WithHint("Give the name of a file in it, such as %s.", filepath.Join(path, "guest.vmctl"))
	case errors.Is(err, fs.ErrExist):
		return api.Errorf(api.Conflict, "%s is there already", what).WithHint("Use another name, or remove that file.")
	case errors.Is(err, fs.ErrNotExist):
		return api.Errorf(api.NotFound, "%s: there is no such file or directory", what)
	case errors.Is(err, repository.ErrFormat):
		return api.Errorf(api.Usage, "%s: %v", what, repository.ErrFormat).WithHint("A disk's image is for `vmctl vm create NAME --disk image=FILE`.")
	case errors.Is(err, unix.EFBIG):
		return api.Errorf(api.Failed, "%s: its file system takes no file that large", what).WithHint("FAT takes 4 GB at most. Use a disk with exFAT, ext4 or XFS.")
	case errors.Is(err, repository.ErrFull):
		return api.Errorf(api.Failed, "%s: its file system has no room for it", what).WithHint("Make room and run the command again: it goes on where it was.")
	}
	return fmt.Errorf("%s: %w", what, err)
}

func isDirectory(path string) bool {
	info, err := os.Stat(path)
	return err == nil && info.IsDir()
}

func view(s snapshot.Snapshot) *api.ExportedGuest {
	v := &api.ExportedGuest{VM: s.Spec.Name, UUID: s.VM, Time: api.Time{Time: s.Time}, State: s.RunState, Memory: s.Memory, QEMU: s.QEMU, Machine: s.Spec.Machine, Bytes: s.Bytes, Disks: []api.SnapshotDisk{}}
	for _, d := range s.Disks {
		v.Disks = append(v.Disks, api.SnapshotDisk{Name: d.Name, Size: d.Size})
	}
	return v
}
