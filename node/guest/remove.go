package guest

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"vmctl/ha"
	"vmctl/ha/scheduler"
	"vmctl/ha/seat"
	"vmctl/node/events"
	"vmctl/node/model"
	"vmctl/node/operation"
	"vmctl/node/pool"
	"vmctl/node/records"
	"vmctl/node/replication"
	"vmctl/node/replication/checkpoint"
	"vmctl/node/state"
	"vmctl/store"
	"vmctl/vm"
	"vmctl/vm/disk"
	"vmctl/vm/specs"
)

// Removal marks a guest as removed, and deletes what this node has of it.
type Removal struct {
	guest       *state.Guest
	metadata    leftLabeler
	adopter     leftoverKiller
	secondary   *replication.Secondary
	replication postCopyMemoryRemover
	planner     StartPlannerEventSink
	db          *store.DB
	pools       *pool.Manager
	platform    *vm.Platform
	journal     *events.Journal
	alarms      *events.Alarms

	report  model.Removal // the files that were deleted and left; set by clean
	cleaned chan struct{} // closed when the cleanup has finished
}

// leftLabeler is what a Removal needs of *MetadataFile.
type leftLabeler interface {
	LabelAsLeft() error
}

// leftoverKiller is what a Removal needs of *adopter.
type leftoverKiller interface {
	killLeftover(ctx context.Context, reason string)
}

// postCopyMemoryRemover is what a Removal needs of *replication.Service.
type postCopyMemoryRemover interface {
	RemovePostCopyMemory(guestID string) error
}

// FinishRemoval completes an interrupted removal of a guest that this node owns. In that case a
// previous agent marked the guest's lease record as Gone, but exited before it marked the guest
// record as Removed.
func (a *Manager) FinishRemoval(leaseRecord ha.GuestRecord) error {
	g := a.Get(seat.Of(leaseRecord.Guest).UUID)
	if g == nil || !leaseRecord.Gone || !g.IsOwner() {
		return nil
	}
	return g.Removal.Remove()
}

// FinishRemovalWithoutLease completes this node's stored removal of a guest whose lease record is already erased.
func (rm *Removal) FinishRemovalWithoutLease() error {
	if !rm.guest.State().Record().Operations.Has(func(op operation.Record) bool { return op.Kind == operation.Remove && op.Node == rm.guest.NodeName() }) {
		return nil
	}
	return rm.Remove()
}

// Remove deletes the guest permanently, on all nodes. The guest must not be running.
func (rm *Removal) Remove() error {
	g := rm.guest
	if err := g.OverruleRecord(func(r *records.Guest) { r.Removed, r.Run = true, false }); err != nil {
		return fmt.Errorf("remove %s: %w", g.Name(), err)
	}
	g.MarkRemoved()
	return nil
}

// clean deletes the local processes, files and records of a removed guest.
func (rm *Removal) clean(ctx context.Context, onRemoved func()) {
	g := rm.guest
	defer close(rm.cleaned)
	rm.secondary.Standby.Stop("the guest was removed")
	rm.secondary.Close()
	rm.adopter.killLeftover(ctx, "the guest was removed")
	if ctx.Err() != nil {
		return // the next agent finishes the cleanup
	}
	onRemoved()
	rm.planner.Submit(scheduler.GuestRemoved{ID: ha.GuestID(g.ID)})
	rm.alarms.ClearGuestAlarms(g.Name())
	if g.State().LeftCluster() {
		rm.reportOrphanedFiles()
		return
	}
	// Remove the metadata file first, so that leftover files do not look like a guest. Blocking
	// record writes also keeps WriteMetadataFile from recreating the file meanwhile.
	err := g.WithRecordWritesBlocked(func(state.State) error { return records.RemoveGuestMetadataFile(g.Layout.State) })
	err = errors.Join(err, rm.deleteFiles())
	if err != nil {
		rm.journal.Record(events.Warning, "guest-files", g.Name(), "cannot delete all files of a removed guest: "+err.Error())
	}
	if errors.Is(err, errNotPreserved) {
		return // the next agent tries again, and must know what to leave
	}
	err = rm.db.Update(func(tx *store.Tx) error {
		return errors.Join(
			records.LocalStates.DeleteIfExists(tx, g.ID),
			records.Verifications.DeleteIfExists(tx, g.ID),
			records.FailoverWriteLossRecords.DeleteIfExists(tx, g.ID),
		)
	})
	if err != nil {
		g.Log.Warn("cannot delete the record of a removed guest", "error", err)
	}
}

// reportOrphanedFiles writes the metadata file and logs the files of a guest that this node dropped
// when it left the cluster.
func (rm *Removal) reportOrphanedFiles() {
	g := rm.guest
	err := rm.metadata.LabelAsLeft()
	if errors.Is(err, os.ErrNotExist) {
		return
	}
	if err != nil {
		g.Log.Warn("cannot record the guest's owner in its directory label", "error", err)
	}
	files := []string{g.Layout.State}
	for _, d := range g.State().LocalState().DiskFiles() {
		files = append(files, disk.Describe(d.Path))
	}
	for _, path := range rm.secondary.FormerDiskFiles() {
		if !rm.pools.IsShared(rm.pools.Of(path)) {
			files = append(files, disk.Describe(path))
		} else {
			g.ReportSharedLeftover(path)
		}
	}
	text := fmt.Sprintf("%s belongs to node %s, and this node has forgotten it; its files stay in %s until you delete them",
		g.Name(), g.OwnerName(), strings.Join(files, ", "))
	rm.journal.Record(events.Warning, "guest-left", g.Name(), text)
}

// RemovalReport returns the files that the guest's removal deleted on this node, and those that it
// left. The result is valid once the channel from CleanupDone is closed.
func (rm *Removal) RemovalReport() model.Removal { return rm.report }

var errNotPreserved = errors.New("the disks that must stay are not set aside, which the agent tries again when it starts")

// deleteFiles deletes the local files of a removed guest. It leaves the disk files that the user
// supplied (path=). If such a disk's current data is in another file, that file is left too.
func (rm *Removal) deleteFiles() error {
	g := rm.guest
	left, err := rm.preserveDisks()
	rm.report = model.Removal{Left: left}
	if err != nil {
		rm.report.Left = append(left, rm.removalFile(g.Layout.State, "all files of the guest: "+events.JoinLines(err.Error())))
		return fmt.Errorf("%w: %w", errNotPreserved, err)
	}
	toDelete, unreachable := rm.managedFiles()
	rm.report.Left = append(rm.report.Left, unreachable...)
	err = errors.Join(
		rm.deleteSharedDisks(),
		rm.secondary.RemoveReplica(),
		rm.replication.RemovePostCopyMemory(g.ID),
		rm.secondary.RemoveRelocatedAndDivergedDisks(),
		vm.CleanUpAfterExit(*rm.platform, g.Spec(), g.Layout, false),
		vm.RemoveGuestFiles(g.Layout),
	)
	for _, f := range toDelete {
		if disk.IsMissing(f.Path) {
			rm.report.Deleted = append(rm.report.Deleted, f)
		} else {
			rm.report.Left = append(rm.report.Left, rm.removalFile(f.Path, f.What+", which could not be deleted"))
		}
	}
	if len(left) > 0 {
		var texts []string
		for _, f := range left {
			texts = append(texts, f.String())
		}
		rm.journal.Record(events.Info, "files-left", g.Name(), fmt.Sprintf("the removal of %s left %s", g.Name(), strings.Join(texts, " and ")))
	}
	return err
}

// deleteSharedDisks deletes the shared disks if this is the node that has removed the guest.
func (rm *Removal) deleteSharedDisks() (failures error) {
	g := rm.guest
	for _, d := range g.Spec().SharedDisks() {
		if rm.isSpared(d) {
			continue
		}
		file := rm.removalFile(g.DiskFile(d).Path, "shared disk "+d.Name)
		deleted := g.State().LocalState().DeletesShared
		if deleted {
			left, err := rm.pools.Delete(context.Background(), file.Path)
			if deleted, failures = err == nil && left == "", errors.Join(failures, err); err != nil {
				file.What += ", which could not be deleted: " + events.JoinLines(err.Error())
			} else if left != "" {
				file.What += ": " + left
			}
		}
		if deleted {
			rm.report.Deleted = append(rm.report.Deleted, file)
		} else {
			rm.report.Left = append(rm.report.Left, file)
		}
		if g.IsOwner() && !g.State().LocalState().DeletesShared { // the command's report may never arrive
			rm.pools.ReportLeft(file.Path, fmt.Sprintf("delete it yourself, because the removal of %s was forced", g.Name()))
		}
	}
	return failures
}

func (rm *Removal) removalFile(path, what string) model.RemovalFile {
	if volume := disk.LogicalVolume(path); volume != "" {
		what += ", in the logical volume " + volume
	}
	return model.RemovalFile{Node: rm.guest.NodeName(), Path: path, What: what}
}

func (rm *Removal) isSpared(d specs.Disk) bool {
	return slices.Contains(rm.guest.State().LocalState().Spared, d.Name)
}

// preserveDisks protects the data of path= disks and of spared disks from deletion and returns the preserved files.
func (rm *Removal) preserveDisks() (left []model.RemovalFile, err error) {
	g := rm.guest
	st := g.State()
	isPreserved := func(d specs.Disk) bool { return d.Path != "" || rm.isSpared(d) }
	if !slices.ContainsFunc(st.Record().Spec.Disks, isPreserved) {
		return nil, nil
	}
	// LocalState.Unused lists leftovers of disk moves, such as a half-written copy. Delete those
	// now and clear the list, because it may also name a file that must survive the guest's
	// removal.
	if err := g.DeleteUnusedDiskFiles(); err != nil {
		return nil, err
	}
	if err := g.UpdateLocalState(func(p *records.LocalState) { p.Unused = nil }); err != nil {
		return nil, err
	}
	if err := g.UndoUserDiskFileRenames(); err != nil {
		return nil, err
	}
	local := st.LocalState()
	current := st.IsOwner() || local.SwitchedOver == nil && (local.Epoch != 0 || !local.Replica && len(local.Relocated) > 0)
	for _, d := range st.Record().Spec.Disks {
		if !isPreserved(d) {
			continue
		}
		file := g.DiskFile(d)
		if _, here := local.UserSuppliedDiskFile(d.Name); here || current && file.Path == d.Path {
			what := "your file of disk " + d.Name
			if !current || file.Path != d.Path {
				what += ", which may be outdated"
			}
			if err := checkpoint.DiscardUndoLogs(d.Path); err != nil {
				return left, err
			}
			left = append(left, rm.removalFile(d.Path, what))
		}
		if !current && !rm.isSpared(d) || file.Path == d.Path || !d.IsShared() && isKnownMissing(context.Background(), rm.pools, file.Path) {
			continue
		}
		path, err := g.MoveDiskFileOutOfGuestDir(d.Name, file)
		if err != nil {
			return left, err
		}
		what := fmt.Sprintf("the current data of disk %s, in format %s; the guest did not use %s any more", d.Name, file.Format, d.Path)
		if d.Path == "" {
			what = fmt.Sprintf("disk %s, which a program may have changed after the guest had left this site; delete it if none has", d.Name)
		}
		left = append(left, rm.removalFile(path, what))
		if err := g.UpdateLocalState(func(p *records.LocalState) { p.SetDiskFile(d.Name, vm.DiskFile{}) }); err != nil {
			return left, err
		}
	}
	return left, nil
}

// managedFiles returns the disks and diverged disks that a removal deletes, and the disks that it cannot reach.
func (rm *Removal) managedFiles() (files, unreachable []model.RemovalFile) {
	g := rm.guest
	pools := rm.pools
	for _, d := range g.Spec().LocalDisks() {
		path := g.DiskFile(d).Path
		if path == d.Path {
			continue
		}
		switch problem, inPool := pools.Unreachable(context.Background(), path), pools.Of(path) != ""; {
		case problem != "" && inPool:
			unreachable = append(unreachable, rm.removalFile(path, fmt.Sprintf("disk %s, which will be deleted when its pool is back; %s", d.Name, problem)))
		case !disk.IsMissing(path):
			files = append(files, rm.removalFile(path, "disk "+d.Name))
		case !inPool && filepath.Dir(path) != g.Layout.DisksDir():
			what := fmt.Sprintf("disk %s, which was not found; if its file system is not mounted, delete it yourself", d.Name)
			unreachable = append(unreachable, rm.removalFile(path, what))
		}
	}
	diverged, _ := rm.secondary.Diverged.List() // the deletion itself reports any error
	for _, k := range diverged {
		files = append(files, rm.removalFile(k.Path, fmt.Sprintf("diverged disks of epoch %d", k.Epoch)))
	}
	return files, unreachable
}

// CleanupDone returns a channel that is closed when the cleanup of a removed guest has finished.
func (rm *Removal) CleanupDone() <-chan struct{} { return rm.cleaned }
