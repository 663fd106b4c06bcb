package backup

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"vmctl/node/api"
	"vmctl/snapshot"
	"vmctl/snapshot/repository"
)

// ImportGuest implements api.Exporter.
func (e *Exports) ImportGuest(ctx context.Context, o api.ImportOptions, tell func(api.ExportWork)) (work api.ExportWork, err error) {
	if strings.HasPrefix(o.Path, "ssh://") {
		return e.importMachine(ctx, o, tell)
	}
	if err := checkPath(o.Path); err != nil {
		return work, err
	}
	if isDirectory(o.Path) {
		return e.importForeign(ctx, o, tell)
	}
	file, err := repository.ArchiveOpen(o.Path)
	if errors.Is(err, repository.ErrFormat) {
		return e.importForeign(ctx, o, tell)
	}
	if err != nil {
		return work, exportsExplain("import", o.Path, err)
	}
	defer file.Close()
	from, one, err := guestIn(ctx, file)
	if err != nil {
		return work, exportsExplain("import", o.Path, err)
	}
	work = api.ExportWork{Path: o.Path, Guest: view(one)}
	work.VM = one.Spec.Name
	if o.Name != "" {
		work.VM = o.Name
	}
	if err := errors.Join(e.free(work.VM, one, o), e.Commands.Equipped("import "+work.VM, one.Spec, o.Force)); err != nil {
		return work, err
	}
	if o.DryRun {
		work.Phase = api.MigrationChecked
		return work, nil
	}
	work.Phase, work.TotalBytes = api.ExportReading, one.Bytes
	tell(work)
	to, err := e.Snapshots.Local.Shelf(ctx)
	if err != nil {
		return work, err
	}
	var copied snapshot.Snapshot
	if _, _, err := e.local(ctx, one.ID); err != nil { // otherwise the user's own snapshot or an earlier import is reused
		if copied, err = from.Copy(ctx, one, to, func(read int64) {
			now := work
			now.DoneBytes, now.Progress = read, float64(read)/float64(max(one.Bytes, 1))
			tell(now)
		}); err != nil {
			return work, exportsExplain("import", o.Path, err)
		}
	}
	said := func(s api.SnapshotWork) { work.SnapshotWork = s; tell(work) }
	if o.Name != "" {
		work.SnapshotWork, err = e.Snapshots.CloneSnapshot(ctx, one.VM, one.ID, api.CloneOptions{Name: o.Name, Start: o.Start, Force: o.Force}, said)
	} else {
		work.SnapshotWork, err = e.Snapshots.Revive(ctx, one.ID, api.RestoreOptions{NoMemory: o.NoMemory, Force: o.Force}, said)
	}
	if err != nil {
		return work, err
	}
	if err := e.dropImported(ctx, one, copied.Key); err != nil {
		work.Warnings = append(work.Warnings, fmt.Sprintf("a copy of what was imported stays as a snapshot: %v", err))
	}
	if o.Start && o.Name == "" && !work.Resumed {
		_, err = e.Commands.Act(ctx, work.VM, api.Start, api.Option{Force: o.Force})
	}
	return work, err
}

// removeImportedSnapshot removes the snapshot that an import has read. A file exported from a
// user's snapshot carries that snapshot's ID, so in that case only the copy that this import
// created is removed.
func (e *Exports) dropImported(ctx context.Context, one snapshot.Snapshot, copied string) error {
	switch {
	case one.Passing:
		return e.Snapshots.RemoveSnapshot(ctx, one.VM, one.ID)
	case copied != "":
		return e.Snapshots.RemoveLocalCopy(ctx, copied)
	}
	return nil
}

// openArchive returns the snapshot in an export file. A file whose export was interrupted and
// resumed may hold several; the newest is returned.
func guestIn(ctx context.Context, file *repository.File) (*snapshot.Shelf, snapshot.Snapshot, error) {
	opened, err := repository.Open(ctx, file, repository.Options{Alone: true})
	if errors.Is(err, repository.ErrNotFound) || errors.Is(err, repository.ErrAway) {
		err = repository.ErrFormat
	}
	if err != nil {
		return nil, snapshot.Snapshot{}, err
	}
	shelf := snapshot.NewShelf(opened)
	list, err := shelf.List(ctx)
	if err == nil && len(list) == 0 {
		err = repository.ErrFormat
	}
	if err != nil {
		return nil, snapshot.Snapshot{}, err
	}
	return shelf, list[len(list)-1], nil
}

// checkImportName fails if the imported guest's name or UUID conflicts with an existing guest.
func (e *Exports) free(name string, one snapshot.Snapshot, o api.ImportOptions) error {
	if o.Name != "" {
		return e.Snapshots.Nameable(o.Name)
	}
	if other, err := e.Commands.Guests.Named(name); err == nil {
		return api.Errorf(api.Conflict, "import %s: there is a guest of that name, with UUID %s", name, other.ID).WithHint("Give the new one another name: --name NAME.")
	}
	if g := e.Commands.Guests.Get(one.VM); g != nil {
		return api.Errorf(api.Conflict, "import %s: the same guest is here, and is called %s", name, g.Name()).WithHint("Make another one of it: --name NAME.")
	}
	return nil
}
