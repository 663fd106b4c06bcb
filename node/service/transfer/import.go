package transfer

import (
	"context"
	"errors"
	"fmt"
	"os"
	"strings"

	"vmctl/node/api"
	"vmctl/node/guest"
	"vmctl/node/operation"
	"vmctl/node/service"
	"vmctl/node/service/guests"
	"vmctl/node/service/hardware"
	"vmctl/node/service/snapshots"
	"vmctl/snapshot"
	"vmctl/snapshot/repository"
)

// Importer creates guests from export files, from the files of other hypervisors and from running machines.
type Importer struct {
	service.Base
	snapshots *snapshots.Service
	cloner    *snapshots.Cloner
	hardware  *hardware.Service
	creator   *guests.Creator
	power     *guests.Power
}

// NewImporter returns an Importer.
func NewImporter(base service.Base, snapshots *snapshots.Service, cloner *snapshots.Cloner, hardware *hardware.Service, creator *guests.Creator,
	power *guests.Power,
) *Importer {
	return &Importer{Base: base, snapshots: snapshots, cloner: cloner, hardware: hardware, creator: creator, power: power}
}

// ImportGuest creates a guest from an export file, from another hypervisor's files or from a
// running machine.
func (im *Importer) ImportGuest(ctx context.Context, o api.ImportOptions, progress func(api.ImportExportProgress)) (work api.ImportExportProgress, err error) {
	err = im.Guests.DoCreation(ctx, operation.Import, o.Name, func(ctx context.Context, op *guest.Creation) error {
		work, err = im.importFromPath(ctx, op, o, progress)
		return err
	})
	return work, err
}

func (im *Importer) importFromPath(ctx context.Context, op *guest.Creation, o api.ImportOptions,
	progress func(api.ImportExportProgress),
) (work api.ImportExportProgress, err error) {
	op.Params.Starts, op.Params.Force = o.Start, o.Force
	if strings.HasPrefix(o.Path, "ssh://") {
		return im.importMachine(ctx, o, progress)
	}
	if err := checkAbsolutePath(o.Path); err != nil {
		return work, err
	}
	if info, err := os.Stat(o.Path); err == nil && !info.Mode().IsRegular() {
		return im.importV2V(ctx, o, progress)
	}
	file, err := repository.OpenArchive(o.Path)
	if errors.Is(err, repository.ErrNotArchive) {
		return im.importV2V(ctx, o, progress)
	}
	if err != nil {
		return work, fileError("import", o.Path, err)
	}
	defer file.Close()
	if len(o.Networks) > 0 || o.Bridge != "" {
		return work, api.Errorf(api.Usage, "import %s: --map and --bridge are for guests of other hypervisors, and this is an export of vmctl", o.Path).
			WithHint("Import it with --no-memory --force, and then use `vmctl vm nic set`.")
	}
	from, snap, err := openArchive(ctx, file)
	if err != nil {
		return work, fileError("import", o.Path, err)
	}
	work = api.ImportExportProgress{Path: o.Path, Guest: exportedGuestView(snap.Record)}
	work.VM = snap.Spec.Name
	if o.Name != "" {
		work.VM = o.Name
	}
	if err := errors.Join(im.checkImportName(work.VM, snap, o), im.hardware.CheckHostNetwork("import "+work.VM, snap.Spec, o.Force)); err != nil {
		return work, err
	}
	if err := im.cloner.CheckHostLabels(work.VM, snap.Spec, o.Force); err != nil {
		return work, err
	}
	if !o.AllowUnencrypted {
		if err := im.cloner.CheckEncryption(ctx, "import", snapshots.Arrival{Snapshot: snap, IsClone: o.Name != ""}); err != nil {
			return work, err
		}
	}
	if o.Start && o.Name == "" && snap.Spec.Template {
		return work, api.Errorf(api.Conflict, "import %s: it is a template, which cannot be started", work.VM).
			WithHint("Omit --start, or import a new guest with --name NAME.")
	}
	if o.Name == "" { // the user must have this before the guest starts
		work.Warnings = append(work.Warnings, snapshots.SameIdentityWarning(work.VM))
	}
	if o.DryRun {
		work.Phase = api.MigrationChecked
		return work, nil
	}
	if o.Name == "" {
		if err := im.gateIfReplicated(ctx, from, snap); err != nil {
			return work, err
		}
	}
	work.Phase, work.TotalBytes = api.ExportReading, snap.Bytes
	progress(work)
	to, err := im.snapshots.Local.Open(ctx)
	if err != nil {
		return work, err
	}
	var copied snapshot.Snapshot
	if _, _, err := findLocal(ctx, im.snapshots.Local, snap.ID); err != nil { // copy the snapshot only if this node does not have it yet
		op.Params.Name, op.Params.TemporarySnapshot = work.VM, snap.ID
		if err := op.Store(); err != nil {
			return work, err
		}
		if copied, err = from.Copy(ctx, snap, to, func(read int64) {
			update := work
			update.DoneBytes, update.Progress = read, float64(read)/float64(max(snap.Bytes, 1))
			progress(update)
		}); err != nil {
			im.snapshots.SchedulePrune() // the aborted copy has left unreferenced data in the snapshot store
			return work, fileError("import", o.Path, err)
		}
	}
	name := work.VM
	snapshotProgress := func(s api.SnapshotProgress) { work.SnapshotProgress = s; progress(work) }
	if o.Name != "" {
		clone := api.CloneOptions{Name: o.Name, Start: o.Start, Force: o.Force, AllowUnencrypted: o.AllowUnencrypted}
		work.SnapshotProgress, err = im.cloner.CloneSnapshot(ctx, snap.VM, snap.ID, clone, snapshotProgress)
	} else {
		op.HoldsAutostart = !o.Start
		restore := api.RestoreOptions{NoMemory: o.NoMemory || !o.Start, Force: o.Force} // a guest that resumed could be its original's twin
		work.SnapshotProgress, err = im.cloner.RecreateDeletedGuest(ctx, snap.ID, name, restore, snapshotProgress)
		work.Warnings = append(work.Warnings, snapshots.SameIdentityWarning(name))
		if !o.Start && snap.Memory && !o.NoMemory {
			work.Warnings = append(work.Warnings, snapshots.StaysStoppedWarning(snap.Spec, true, "remove it and import it with --start")...)
		}
	}
	if err != nil {
		// Remove the copied snapshot only if no guest was created. A guest that exists but did not
		// start may still need the snapshot's memory to resume.
		if _, missing := im.Guests.Lookup(name); missing != nil && copied.Key != "" {
			if removeErr := im.snapshots.RemoveLocalCopy(context.WithoutCancel(ctx), copied.Key); removeErr != nil {
				im.Log.Warn("the data of a failed import remains as a snapshot", "vm", name, "error", removeErr)
			}
		}
		return work, err
	}
	if err := im.removeImportedSnapshot(ctx, snap, copied.Key); err != nil {
		work.Warnings = append(work.Warnings, fmt.Sprintf("a copy of the imported data remains as a snapshot: %v", err))
	}
	if o.Start && o.Name == "" && !work.Resumed {
		_, err = im.power.Act(ctx, work.VM, api.Start, api.LifecycleOptions{Force: o.Force})
	}
	return work, err
}

// gateIfReplicated makes an imported guest ask its other site before it starts.
func (im *Importer) gateIfReplicated(ctx context.Context, from *snapshot.Store, snap snapshot.Snapshot) error {
	isMarked, err := from.Repository().IsReplicated(ctx, snap.VM)
	if err != nil {
		return fmt.Errorf("find out whether %s was replicated: %w", snap.Spec.Name, err)
	}
	return im.Guests.StartGate().NoteRestored(snap.VM, snap.VM, isMarked || snapshots.WasReplicated(snap.Record))
}

// removeImportedSnapshot removes the snapshot from which an import created its guest. A snapshot
// that was taken only for the export is removed from all nodes. A user's own snapshot may also
// exist outside the import, so only the local copy that this import made is removed. copied is the
// key of that copy, or "".
func (im *Importer) removeImportedSnapshot(ctx context.Context, snap snapshot.Snapshot, copied string) error {
	switch {
	case snap.Passing:
		return im.snapshots.RemoveSnapshot(ctx, snap.VM, snap.ID)
	case copied != "":
		return im.snapshots.RemoveLocalCopy(ctx, copied)
	}
	return nil
}

// openArchive returns the snapshot in an export file. A file whose export was interrupted and
// resumed may hold several; the newest is returned.
func openArchive(ctx context.Context, file *repository.TarArchive) (*snapshot.Store, snapshot.Snapshot, error) {
	repo, err := repository.Open(ctx, file, repository.Options{Exclusive: true})
	if errors.Is(err, repository.ErrNotFound) || errors.Is(err, repository.ErrUnreachable) {
		err = repository.ErrNotArchive
	}
	if err != nil {
		return nil, snapshot.Snapshot{}, err
	}
	store := snapshot.NewStore(repo)
	list, err := store.List(ctx)
	if err == nil && len(list) == 0 {
		err = repository.ErrNotArchive
	}
	if err != nil {
		return nil, snapshot.Snapshot{}, err
	}
	return store, list[len(list)-1], nil
}

// checkImportName fails if the imported guest's name or UUID conflicts with an existing guest.
func (im *Importer) checkImportName(name string, snap snapshot.Snapshot, o api.ImportOptions) error {
	if o.Name != "" {
		return im.cloner.CheckNewGuestName(o.Name)
	}
	if other, err := im.Guests.Lookup(name); err == nil {
		return api.Errorf(api.Conflict, "import %s: a guest of that name already exists, with UUID %s", name, other.ID).
			WithHint("Import it under another name with --name NAME.")
	}
	if g := im.Guests.Get(snap.VM); g != nil && !g.IsRemoved() {
		return api.Errorf(api.Conflict, "import %s: the same guest already exists here under the name %s", name, g.Name()).
			WithHint("Import it as a separate guest with --name NAME.")
	}
	return nil
}
