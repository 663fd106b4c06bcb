package storage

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
	"vmctl/node/peerapi"
	"vmctl/node/records"
	"vmctl/node/replication"
	"vmctl/node/service"
	"vmctl/node/task"
)

// Diverged lists, exports and prunes diverged disks.
type Diverged struct {
	service.Base
	policy replication.DivergedDiskRetentionPolicy
}

// NewDiverged returns a Diverged.
func NewDiverged(base service.Base, policy replication.DivergedDiskRetentionPolicy) *Diverged {
	return &Diverged{Base: base, policy: policy}
}

// Local returns this node's diverged disks by guest UUID. Those are a guest's disks as
// this node last wrote them before another node took over. The result is advertised to the other nodes.
func (d *Diverged) Local() map[string][]records.DivergedDisks {
	all := map[string][]records.DivergedDisks{}
	for _, g := range d.Guests.List() {
		list, err := g.Secondary.Diverged.Advertised()
		if err != nil {
			g.Log.Warn("cannot list the diverged disks", "error", err)
		}
		if len(list) > 0 {
			all[g.ID] = list
		}
	}
	return all
}

// Describe returns a guest's diverged disks on all nodes, as far as this node knows them.
func (d *Diverged) Describe(g *guest.Guest) []api.DivergedDisks {
	list, err := g.Secondary.Diverged.LastKnown()
	if err != nil {
		g.Log.Warn("cannot list the diverged disks", "error", err)
	}
	var view []api.DivergedDisks
	add := func(node string, list []records.DivergedDisks) {
		for _, k := range list {
			view = append(view, api.DivergedDisks{
				Node: node, Epoch: k.Epoch, Path: k.Path, Bytes: k.Bytes, Since: api.Time{Time: k.Since},
				ReplicaComplete: k.ReplicaComplete && !k.OwnerAltered, Blocks: k.Blocks, Inexact: k.Inexact, OfReplica: k.IsOfReplica(),
			})
		}
	}
	add(d.Node, list)
	for node, list := range d.OnOtherNodes(g) {
		add(node, list)
	}
	return view
}

// OnOtherNodes yields each other node that has diverged disks of a guest, with their list.
func (d *Diverged) OnOtherNodes(g *guest.Guest) iter.Seq2[string, []records.DivergedDisks] {
	return func(yield func(string, []records.DivergedDisks) bool) {
		for _, node := range d.Peers.Names() {
			if list := d.Peers.DivergedDisks(node, g.ID); len(list) > 0 && !yield(node, list) {
				return
			}
		}
	}
}

// otherNodeWith returns the other node that has a guest's diverged disks of an epoch, or "".
func (d *Diverged) otherNodeWith(g *guest.Guest, epoch uint64) string {
	for node, list := range d.OnOtherNodes(g) {
		if slices.ContainsFunc(list, func(k records.DivergedDisks) bool { return k.Epoch == epoch }) {
			return node
		}
	}
	return ""
}

// RemoveKept deletes the diverged disks of an epoch, which a former owner retained after a
// failover. If they are on another node and localOnly is false, it asks that node to delete them.
func (d *Diverged) RemoveKept(ctx context.Context, guestName string, epoch uint64, localOnly bool) error {
	g, err := d.Guests.Lookup(guestName)
	if err != nil {
		return err
	}
	list, err := g.Secondary.Diverged.List()
	if err != nil {
		return err
	}
	for _, k := range list {
		if k.Epoch == epoch {
			defer d.Peers.TriggerSync()
			return g.Secondary.Diverged.Remove(k, "by the user")
		}
	}
	holder := d.otherNodeWith(g, epoch)
	switch {
	case holder == "" || localOnly:
		return api.Errorf(api.NotFound, "remove diverged disks of %s: there are none of epoch %d", guestName, epoch).
			WithHint("`vmctl vm diverged %s` lists them.", guestName)
	case !d.Peers.IsReachable(holder):
		return api.Errorf(api.Unreachable, "remove diverged disks of %s: they are on node %s, and that node does not answer", guestName, holder)
	}
	if err := peerapi.Client(d.Peers, holder).RemoveKept(ctx, g.ID, epoch, true); err != nil {
		return err
	}
	if err := d.Peers.SyncWith(ctx, holder); err != nil { // so the removed disks are no longer listed
		d.Log.Info("cannot exchange the list of guests after diverged disks were removed", "node", holder, "error", err)
	}
	return nil
}

// ExportKept writes a guest's diverged disks, which a former owner retained after a failover, to
// image files.
func (d *Diverged) ExportKept(ctx context.Context, guestName string, o api.DivergedExportOptions,
	progress func(api.DivergedExportProgress),
) (result api.DivergedExportProgress, err error) {
	g, err := d.Guests.Lookup(guestName)
	if err != nil {
		return result, err
	}
	list, err := g.Secondary.Diverged.List()
	if err != nil {
		return result, err
	}
	what, isWanted := "export diverged disks of "+g.Name(), func(k records.DivergedDisks) bool { return k.Epoch == o.Epoch }
	i := slices.IndexFunc(list, isWanted)
	holder := d.otherNodeWith(g, o.Epoch)
	switch info, err := os.Stat(o.Directory); {
	case i < 0 && holder != "":
		return result, api.Errorf(api.Conflict, "%s: those of epoch %d are on node %s", what, o.Epoch, holder).WithHint("Run the command there.")
	case i < 0:
		return result, api.Errorf(api.NotFound, "%s: there are none of epoch %d", what, o.Epoch).WithHint("`vmctl vm diverged %s` lists them.", guestName)
	case o.InPlace:
	case !list[i].Blocks && !replication.HasWholeImages(list[i]):
		return result, api.Errorf(api.Conflict, "%s: those of epoch %d are images already, in %s", what, o.Epoch, list[i].Path)
	case !filepath.IsAbs(o.Directory) || err != nil || !info.IsDir():
		return result, api.Errorf(api.Usage, "%s: %q is not a directory on node %s", what, o.Directory, d.Node)
	}
	result.VM = g.Name()
	var lastReport time.Time
	report := func(done, total int64) {
		result.DoneBytes, result.TotalBytes = done, total
		if time.Since(lastReport) > time.Second/4 {
			lastReport = time.Now()
			progress(result)
		}
	}
	if o.InPlace {
		err = g.Secondary.Diverged.MakeWhole(ctx, report)
		result.Done, result.Exact = err == nil, err == nil
		return result, err
	}

	result.Files, result.Exact, err = g.Secondary.Diverged.Export(ctx, list[i], o.Directory, report)
	if err != nil {
		return result, api.Errorf(api.Failed, "%s: %v", what, err)
	}
	result.Done = true
	d.Journal.Record(events.Info, "kept-exported", g.Name(), fmt.Sprintf("exported the diverged disks of %s, epoch %d, to %s", g.Name(), o.Epoch, o.Directory))
	return result, nil
}

// pruneInterval is how often diverged disks are checked for pruning.
const pruneInterval = 10 * time.Second

// RunPruning periodically deletes diverged disks according to the policy, and makes whole images of those that need
// them, until ctx is done.
func (d *Diverged) RunPruning(ctx context.Context) {
	for _, g := range d.Guests.List() {
		g.Secondary.Diverged.FinishRemovals()
	}
	defer task.Start(ctx, d.runWholeImages)()
	task.Every(ctx, pruneInterval, func() {
		for _, g := range d.Guests.List() {
			var elsewhere []records.DivergedDisks
			for _, list := range d.OnOtherNodes(g) {
				elsewhere = append(elsewhere, list...)
			}
			g.Secondary.Diverged.Prune(d.policy, elsewhere, func() bool { return g.Lease.IsReplicaInSync(ctx) })
		}
	})
}

const (
	// wholeImagesDelay lets the resyncs that follow a host's return have its drives first.
	wholeImagesDelay = time.Minute
	wholeImagesRetry = time.Hour
)

// runWholeImages turns diverged blocks with the only copy of some writes into whole images, one guest at a time, so that no
// later move or failover has to wait for that.
func (d *Diverged) runWholeImages(ctx context.Context) {
	dueAt := map[string]time.Time{}
	task.Every(ctx, pruneInterval, func() {
		for _, g := range d.Guests.List() {
			due, isKnown := dueAt[g.ID]
			switch {
			case !g.Secondary.Diverged.AwaitsWholeImages():
				delete(dueAt, g.ID)
			case !isKnown:
				dueAt[g.ID] = time.Now().Add(wholeImagesDelay)
			case time.Now().After(due):
				err := g.Secondary.Diverged.MakeWhole(ctx, func(_, _ int64) {})
				dueAt[g.ID] = time.Now().Add(wholeImagesRetry)
				if err != nil && ctx.Err() == nil {
					text := fmt.Sprintf("the diverged blocks of %s stay blocks, so it cannot migrate to this node: %v", g.Name(), err)
					d.Journal.Record(events.Warning, "disks-kept", g.Name(), text)
				}
			}
		}
	})
}
