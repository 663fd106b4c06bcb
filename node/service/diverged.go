package service

import (
	"context"
	"fmt"
	"iter"
	"os"
	"path/filepath"
	"slices"
	"time"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/records"
	"vmctl/node/task"
)

// LocalDivergedDisks returns this node's diverged disks by guest UUID. Those are a guest's disks as
// this node last wrote them before the peer took over. The result is advertised to the peer.
func (c *GuestCommands) LocalDivergedDisks() map[string][]records.DivergedDisks {
	all := map[string][]records.DivergedDisks{}
	for _, g := range c.Guests.List() {
		list, err := g.Secondary.LastKnownDivergedDisks()
		if err != nil {
			g.Log.Warn("cannot list the diverged disks", "error", err)
		}
		if len(list) > 0 {
			all[g.ID] = list
		}
	}
	return all
}

// viewDivergedDisks returns a guest's diverged disks on both nodes, as far as this node knows them.
func (c *GuestCommands) viewDivergedDisks(g *guest.Guest) []api.DivergedDisks {
	list, err := g.Secondary.LastKnownDivergedDisks()
	if err != nil {
		g.Log.Warn("cannot list the diverged disks", "error", err)
	}
	var view []api.DivergedDisks
	add := func(node string, list []records.DivergedDisks) {
		for _, k := range list {
			view = append(view, api.DivergedDisks{Node: node, Epoch: k.Epoch, Path: k.Path, Bytes: k.Bytes, Since: api.Time{Time: k.Since}, ReplicaComplete: k.ReplicaComplete, Blocks: k.Blocks, Inexact: k.Inexact})
		}
	}
	add(c.Node, list)
	for node, list := range c.divergedOnPeers(g) {
		add(node, list)
	}
	return view
}

// divergedOnPeers yields each other node that has diverged disks of a guest, with their list.
func (c *GuestCommands) divergedOnPeers(g *guest.Guest) iter.Seq2[string, []records.DivergedDisks] {
	return func(yield func(string, []records.DivergedDisks) bool) {
		for _, node := range c.Members.Peers() {
			if list := c.Peer.DivergedDisks(node, g.ID); len(list) > 0 && !yield(node, list) {
				return
			}
		}
	}
}

// peerWithDiverged returns the other node that has a guest's diverged disks of an epoch, or "".
func (c *GuestCommands) peerWithDiverged(g *guest.Guest, epoch uint64) string {
	for node, list := range c.divergedOnPeers(g) {
		if slices.ContainsFunc(list, func(k records.DivergedDisks) bool { return k.Epoch == epoch }) {
			return node
		}
	}
	return ""
}

// RemoveKept deletes the diverged disks of an epoch, which a former owner retained after a
// failover. If they are on the peer and localOnly is false, it asks the peer to delete them.
func (c *GuestCommands) RemoveKept(ctx context.Context, guestName string, epoch uint64, localOnly bool) error {
	g, err := c.Guests.Lookup(guestName)
	if err != nil {
		return err
	}
	list, err := g.Secondary.ListDivergedDisks()
	if err != nil {
		return err
	}
	for _, k := range list {
		if k.Epoch == epoch {
			defer c.RecordSyncer.TriggerSync()
			return g.Secondary.RemoveDivergedDisks(k, "by the user")
		}
	}
	peer := c.peerWithDiverged(g, epoch)
	switch {
	case peer == "" || localOnly:
		return api.Errorf(api.NotFound, "remove diverged disks of %s: there are none of epoch %d", guestName, epoch).WithHint("`vmctl vm diverged %s` lists them.", guestName)
	case !c.Core.IsReachable(peer):
		return api.Errorf(api.Unreachable, "remove diverged disks of %s: they are on the peer, and the peer does not answer", guestName)
	}
	if err := c.PeerClient(peer).RemoveKept(ctx, g.ID, epoch, true); err != nil {
		return err
	}
	if err := c.RecordSyncer.SyncWith(ctx, peer); err != nil { // so the removed disks are no longer listed
		c.Log.Info("cannot exchange the list of guests with the peer after diverged disks were removed", "error", err)
	}
	return nil
}

// ExportKept writes a guest's diverged disks, which a former owner retained after a failover, to
// image files.
func (c *GuestCommands) ExportKept(ctx context.Context, guestName string, o api.DivergedExportOptions, progress func(api.DivergedExportProgress)) (result api.DivergedExportProgress, err error) {
	g, err := c.Guests.Lookup(guestName)
	if err != nil {
		return result, err
	}
	list, err := g.Secondary.ListDivergedDisks()
	if err != nil {
		return result, err
	}
	what, isWanted := "export diverged disks of "+g.Name(), func(k records.DivergedDisks) bool { return k.Epoch == o.Epoch }
	i := slices.IndexFunc(list, isWanted)
	peer := c.peerWithDiverged(g, o.Epoch)
	switch info, err := os.Stat(o.Directory); {
	case i < 0 && peer != "":
		return result, api.Errorf(api.Conflict, "%s: those of epoch %d are on node %s", what, o.Epoch, peer).WithHint("Run the command there.")
	case i < 0:
		return result, api.Errorf(api.NotFound, "%s: there are none of epoch %d", what, o.Epoch).WithHint("`vmctl vm diverged %s` lists them.", guestName)
	case !list[i].Blocks:
		return result, api.Errorf(api.Conflict, "%s: those of epoch %d are images already, in %s", what, o.Epoch, list[i].Path)
	case !filepath.IsAbs(o.Directory) || err != nil || !info.IsDir():
		return result, api.Errorf(api.Usage, "%s: %q is not a directory on node %s", what, o.Directory, c.Node)
	}
	result.VM = g.Name()
	var lastReport time.Time
	result.Files, result.Exact, err = g.Secondary.ExportDivergedDisks(ctx, list[i], o.Directory, func(done, total int64) {
		if result.DoneBytes, result.TotalBytes = done, total; time.Since(lastReport) > time.Second/4 {
			lastReport = time.Now()
			progress(result)
		}
	})
	if err != nil {
		return result, api.Errorf(api.Failed, "%s: %v", what, err)
	}
	result.Done = true
	c.Journal.Record(events.Info, "kept-exported", g.Name(), fmt.Sprintf("exported the diverged disks of %s, epoch %d, to %s", g.Name(), o.Epoch, o.Directory))
	return result, nil
}

// pruneInterval is how often diverged disks are checked for pruning.
const pruneInterval = 10 * time.Second

// RunDivergedDiskPruning periodically deletes diverged disks according to DivergedPolicy, until ctx
// is done.
func (c *GuestCommands) RunDivergedDiskPruning(ctx context.Context) {
	for _, g := range c.Guests.List() {
		g.Secondary.FinishRemovingDivergedDisks()
	}
	task.Every(ctx, pruneInterval, func() {
		for _, g := range c.Guests.List() {
			var elsewhere []records.DivergedDisks
			for _, list := range c.divergedOnPeers(g) {
				elsewhere = append(elsewhere, list...)
			}
			g.Secondary.PruneDivergedDisks(c.DivergedPolicy, elsewhere, func() bool { return g.IsReplicaInSync(ctx) })
		}
	})
}
