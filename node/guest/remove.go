package guest

import (
	"context"
	"errors"
	"fmt"
	"os"
	"strings"

	"vmctl/ha"
	"vmctl/ha/scheduler"
	"vmctl/ha/seat"
	"vmctl/node/events"
	"vmctl/node/records"
	"vmctl/node/state"
	"vmctl/store"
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

// Remove deletes the guest permanently, on both nodes. The guest must not be running.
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
	err = g.host.DB.Update(func(tx *store.Tx) error {
		return errors.Join(records.LocalStates.DeleteIfExists(tx, g.ID), records.Verifications.DeleteIfExists(tx, g.ID), records.FailoverWriteLossRecords.DeleteIfExists(tx, g.ID))
	})
	if err != nil {
		g.Log.Warn("cannot delete the record of a removed guest", "error", err)
	}
}

// reportOrphanedFiles writes the metadata file and logs the files of a guest that this node dropped
// when it left the cluster.
func (g *Guest) reportOrphanedFiles() {
	err := g.WithRecordWritesBlocked(func(s state.State) error {
		label := g.labelOf(s, g.lastLabel.membership)
		label.LeftTo = g.OwnerName()
		return label.Write(g.Layout.State)
	})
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
	g.host.Journal.Record(events.Warning, "guest-left", g.Name(), fmt.Sprintf("%s belongs to node %s, and this node has forgotten it; its files stay in %s until you delete them", g.Name(), g.OwnerName(), strings.Join(files, ", ")))
}
