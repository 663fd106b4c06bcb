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
	"vmctl/node/records"
	"vmctl/node/replication/checkpoint"
	"vmctl/node/state"
	"vmctl/store"
	"vmctl/vm"
	"vmctl/vm/disk"
	"vmctl/vm/specs"
)

// FinishRemoval completes an interrupted removal of a guest that this node owns. In that case a
// previous agent marked the guest's lease record as Gone, but exited before it marked the guest
// record as Removed.
func (a *Manager) FinishRemoval(leaseRecord ha.GuestRecord) error {
	g := a.Get(seat.Of(leaseRecord.Guest).UUID)
	if g == nil || !leaseRecord.Gone || !g.IsOwner() {
		return nil
	}
	return g.Remove()
}

// FinishRemovalWithoutLease completes this node's stored removal of a guest whose lease record is already erased.
func (g *Guest) FinishRemovalWithoutLease() error {
	if !g.State().Record().Operations.Has(func(op operation.Record) bool { return op.Kind == operation.Remove && op.Node == g.host.Name }) {
		return nil
	}
	return g.Remove()
}

// Remove deletes the guest permanently, on all nodes. The guest must not be running.
func (g *Guest) Remove() error {
	if err := g.UpdateRecord(func(r *records.Guest) { r.Removed, r.Run = true, false }); err != nil {
		return fmt.Errorf("remove %s: %w", g.Name(), err)
	}
	g.MarkRemoved()
	return nil
}

// clean deletes the local processes, files and records of a removed guest.
func (g *Guest) clean(ctx context.Context, onRemoved func(*Guest)) {
	defer close(g.cleaned)
	g.Secondary.Standby.Stop("the guest was removed")
	g.Secondary.Close()
	g.killLeftover(ctx, "the guest was removed")
	if ctx.Err() != nil {
		return // the next agent finishes the cleanup
	}
	onRemoved(g)
	g.host.Planner.Submit(scheduler.GuestRemoved{ID: ha.GuestID(g.ID)})
	g.host.Alarms.ClearGuestAlarms(g.Name())
	if g.State().LeftCluster() {
		g.reportOrphanedFiles()
		return
	}
	// Remove the metadata file first, so that leftover files do not look like a guest. Blocking
	// record writes also keeps WriteMetadataFile from recreating the file meanwhile.
	err := g.WithRecordWritesBlocked(func(state.State) error { return records.RemoveGuestMetadataFile(g.Layout.State) })
	err = errors.Join(err, g.deleteFiles())
	if err != nil {
		g.host.Journal.Record(events.Warning, "guest-files", g.Name(), "cannot delete all files of a removed guest: "+err.Error())
	}
	if errors.Is(err, errNotPreserved) {
		return // the next agent tries again, and must know what to leave
	}
	err = g.host.DB.Update(func(tx *store.Tx) error {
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

// LabelAsLeft records in the guest's directory that this node leaves the guest to its owner, so that `vm register` never
// starts a second copy. It fails with os.ErrNotExist if there is no directory.
func (g *Guest) LabelAsLeft() error {
	return g.WithRecordWritesBlocked(func(s state.State) error {
		label := g.metadataOf(s, g.lastMetadata.membership)
		label.LeftTo = g.OwnerName()
		return label.Write(g.Layout.State)
	})
}

// reportOrphanedFiles writes the metadata file and logs the files of a guest that this node dropped
// when it left the cluster.
func (g *Guest) reportOrphanedFiles() {
	err := g.LabelAsLeft()
	if errors.Is(err, os.ErrNotExist) {
		return
	}
	if err != nil {
		g.Log.Warn("cannot record the guest's owner in its directory label", "error", err)
	}
	files := []string{g.Layout.State}
	for _, d := range g.State().LocalState().DiskFiles() {
		files = append(files, d.Path)
	}
	text := fmt.Sprintf("%s belongs to node %s, and this node has forgotten it; its files stay in %s until you delete them",
		g.Name(), g.OwnerName(), strings.Join(files, ", "))
	g.host.Journal.Record(events.Warning, "guest-left", g.Name(), text)
}

// RemovalReport returns the files that the guest's removal deleted on this node, and those that it
// left. The result is valid once the channel from CleanupDone is closed.
func (g *Guest) RemovalReport() model.Removal { return g.removal }

var errNotPreserved = errors.New("the disks that must stay are not set aside, which the agent tries again when it starts")

// deleteFiles deletes the local files of a removed guest. It leaves the disk files that the user
// supplied (path=). If such a disk's current data is in another file, that file is left too.
func (g *Guest) deleteFiles() error {
	left, err := g.preserveDisks()
	g.removal = model.Removal{Left: left}
	if err != nil {
		g.removal.Left = append(left, g.removalFile(g.Layout.State, "all files of the guest: "+events.JoinLines(err.Error())))
		return fmt.Errorf("%w: %w", errNotPreserved, err)
	}
	toDelete, unreachable := g.managedFiles()
	g.removal.Left = append(g.removal.Left, unreachable...)
	err = errors.Join(
		g.deleteSharedDisks(),
		g.Secondary.RemoveReplica(),
		g.host.replication.RemovePostCopyMemory(g.ID),
		g.Secondary.RemoveRelocatedAndDivergedDisks(),
		vm.CleanUpAfterExit(g.host.Platform, g.Spec(), g.Layout, false),
		vm.RemoveGuestFiles(g.Layout),
	)
	for _, f := range toDelete {
		if disk.IsMissing(f.Path) {
			g.removal.Deleted = append(g.removal.Deleted, f)
		} else {
			g.removal.Left = append(g.removal.Left, g.removalFile(f.Path, f.What+", which could not be deleted"))
		}
	}
	if len(left) > 0 {
		var texts []string
		for _, f := range left {
			texts = append(texts, f.String())
		}
		g.host.Journal.Record(events.Info, "files-left", g.Name(), fmt.Sprintf("the removal of %s left %s", g.Name(), strings.Join(texts, " and ")))
	}
	return err
}

// deleteSharedDisks deletes the shared disks if this is the node that has removed the guest.
func (g *Guest) deleteSharedDisks() (failures error) {
	for _, d := range g.Spec().SharedDisks() {
		if g.isSpared(d) {
			continue
		}
		file := g.removalFile(g.DiskFile(d).Path, "shared disk "+d.Name)
		deleted := g.State().LocalState().DeletesShared
		if deleted {
			left, err := g.host.Pools.Delete(context.Background(), file.Path)
			if deleted, failures = err == nil && left == "", errors.Join(failures, err); err != nil {
				file.What += ", which could not be deleted: " + events.JoinLines(err.Error())
			} else if left != "" {
				file.What += ": " + left
			}
		}
		if deleted {
			g.removal.Deleted = append(g.removal.Deleted, file)
		} else {
			g.removal.Left = append(g.removal.Left, file)
		}
	}
	return failures
}

func (g *Guest) removalFile(path, what string) model.RemovalFile {
	return model.RemovalFile{Node: g.host.Name, Path: path, What: what}
}

func (g *Guest) isSpared(d specs.Disk) bool {
	return slices.Contains(g.State().LocalState().Spared, d.Name)
}

// preserveDisks protects the data of path= disks and of spared disks from deletion and returns the preserved files.
func (g *Guest) preserveDisks() (left []model.RemovalFile, err error) {
	st := g.State()
	isPreserved := func(d specs.Disk) bool { return d.Path != "" || g.isSpared(d) }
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
			left = append(left, g.removalFile(d.Path, what))
		}
		if !current && !g.isSpared(d) || file.Path == d.Path || !d.IsShared() && g.isKnownMissing(context.Background(), file.Path) {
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
		left = append(left, g.removalFile(path, what))
		if err := g.UpdateLocalState(func(p *records.LocalState) { p.SetDiskFile(d.Name, vm.DiskFile{}) }); err != nil {
			return left, err
		}
	}
	return left, nil
}

// managedFiles returns the disks and diverged disks that a removal deletes, and the disks that it cannot reach.
func (g *Guest) managedFiles() (files, unreachable []model.RemovalFile) {
	pools := g.host.Pools
	for _, d := range g.Spec().LocalDisks() {
		path := g.DiskFile(d).Path
		if path == d.Path {
			continue
		}
		switch problem, inPool := pools.Unreachable(context.Background(), path), pools.Of(path) != ""; {
		case problem != "" && inPool:
			unreachable = append(unreachable, g.removalFile(path, fmt.Sprintf("disk %s, which will be deleted when its pool is back; %s", d.Name, problem)))
		case !disk.IsMissing(path):
			files = append(files, g.removalFile(path, "disk "+d.Name))
		case !inPool && filepath.Dir(path) != g.Layout.DisksDir():
			what := fmt.Sprintf("disk %s, which was not found; if its file system is not mounted, delete it yourself", d.Name)
			unreachable = append(unreachable, g.removalFile(path, what))
		}
	}
	diverged, _ := g.Secondary.Diverged.List() // the deletion itself reports any error
	for _, k := range diverged {
		files = append(files, g.removalFile(k.Path, fmt.Sprintf("diverged disks of epoch %d", k.Epoch)))
	}
	return files, unreachable
}
