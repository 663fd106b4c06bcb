package dr

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/offsite"
	"vmctl/node/service"
	"vmctl/node/service/snapshots"
	"vmctl/snapshot"
	"vmctl/vm"
	"vmctl/vm/specs"
)

// release follows another site's tenure. Unless this site has handed the guest over, it keeps the guest's disks.
func (w *worker) release(ctx context.Context, st standing) error {
	claim, g := st.claim, st.guest
	claim.Former = st.formerSpec()
	switch {
	case claim.Tenure.HandoverPoint != "" && st.source != nil:
		if err := w.importHandoverPoint(ctx, st); err != nil { // the next transfer is larger, and the former guest stays
			w.Log.Warn("cannot add the point of a handover to the site's history", "guest", w.id, "error", err)
		}
	case claim.Tenure.HandoverPoint == "" && st.hasOwnGuest():
		name, err := w.keepDisks(ctx, st)
		if err != nil {
			return err
		}
		claim.Kept = w.fingerprint(ctx, w.Node, name)
		text := fmt.Sprintf("%s is stopped, because another site has taken it over; snapshot %s keeps what it has written here", g.Name(), name)
		w.Journal.Record(events.Warning, "dr-released", g.Name(), text)
	}
	if w.readInbox(ctx, st); ctx.Err() != nil {
		return ctx.Err()
	}
	return w.claims.amend(w.id, claim.Tenure, func(c *offsite.Claim) { c.Stage, c.Former, c.Kept = offsite.Released, claim.Former, claim.Kept })
}

// formerSpec returns the spec of this site's former guest, which a user can still change, or nil. It has no secrets, because
// all nodes store it in the claim.
func (st standing) formerSpec() *specs.Spec {
	if st.hasOwnGuest() {
		return new(st.guest.State().Record().OwnSpec().WithoutSecrets())
	}
	return st.claim.Former
}

var errLeaseAwaited = errors.New("nobody has confirmed yet that this node has the guest's latest disks")

// keepDisks takes a snapshot of the former guest. Without a lease, a failover may have outdated this node's disks.
func (w *worker) keepDisks(ctx context.Context, st standing) (name string, _ error) {
	if now := st.guest.State(); !now.HasLease() || now.PendingFailover() != nil {
		return "", errLeaseAwaited
	}
	name = fmt.Sprint("diverged-", st.claim.Tenure.Generation)
	if w.hasSnapshot(ctx, name) {
		return name, nil
	}
	awaitChangeTokens(ctx, st.guest)
	options := api.SnapshotOptions{Name: name, NoMemory: true, Description: "the disks when site " + st.claim.Site + " had taken over"}
	if _, err := w.Snapshots.TakeSnapshot(ctx, w.id, options, func(api.SnapshotProgress) {}); err != nil {
		return "", service.Prefixed("keep the disks of "+st.guest.Name(), err)
	}
	return name, nil
}

// keepCopies makes snapshots of the points that the dialing site has received, and that no later state of the guest includes.
func (w *worker) keepCopies(ctx context.Context, st standing, isAbandoned func(offsite.Point) bool) error {
	w.keeping.Lock()
	defer w.keeping.Unlock()
	store, err := w.Snapshots.Local.Open(ctx)
	if err != nil {
		return err
	}
	contents, err := offsite.Inbox{Store: store, Guest: w.id}.List(ctx)
	for i, point := range contents.Points {
		isLastOfTenure := i == len(contents.Points)-1 || contents.Points[i+1].Generation != point.Generation
		if err == nil && isLastOfTenure && isAbandoned(point) {
			err = w.keepCopy(ctx, st, store, point)
		}
	}
	return err
}

func (w *worker) keepCopy(ctx context.Context, st standing, store *snapshot.Store, point offsite.Point) error {
	name := "superseded-" + strings.ToLower(point.ID[:snapshots.MinIDPrefix])
	if all, err := store.ListOfGuest(ctx, w.id); err != nil || slices.ContainsFunc(all, func(s snapshot.Snapshot) bool { return s.Name == name }) {
		return err
	}
	local, _, _ := w.service.localize(st, point, "", offsite.Mapping{})
	spec := snapshots.InstantRestoreSpec(local)
	host, _ := w.Hardware.For(ctx, spec)
	spec.UUID = w.id
	record, _ := json.Marshal(snapshot.Record{ // plain data always encodes
		ID: rand.Text(), VM: w.id, Name: name, Node: w.Node, Time: point.Taken, Description: "the last copy from site " + st.claim.Site,
		Spec: spec.WithDefaults(host), Disks: point.Disks, Bytes: point.Bytes, RunState: string(vm.StateStopped),
	})
	if err := store.Duplicate(ctx, point.Key, record); err != nil {
		return service.Prefixed("keep the last copy of "+st.name(), err)
	}
	w.Journal.Record(events.Warning, "dr-released", st.name(), fmt.Sprintf("%s continues from another state; snapshot %s keeps its last copy", st.name(), name))
	return nil
}

// importHandoverPoint makes the guest's last state at this site a part of its history, and the base of the next transfer.
func (w *worker) importHandoverPoint(ctx context.Context, st standing) error {
	w.intake.lock()
	defer w.intake.unlock()
	inbox, err := w.inboxes.of(ctx, st)
	if err != nil {
		return err
	}
	from, point, err := w.findOnNode(ctx, st.claim.Node, st.claim.Tenure.HandoverPoint)
	if err != nil {
		return err
	}
	return inbox.Import(ctx, from, point, func(int64) {})
}

// removeMoved frees the accepting site of a guest that has gone home. Both sites have all of its data, and a later point
// shows that the other one could read it.
func (w *worker) removeMoved(ctx context.Context, st standing) error {
	if st.progress == nil || st.progress.Arrived != st.claim.Tenure.Generation || st.progress.Point == st.claim.Tenure.HandoverPoint {
		return nil
	}
	_, points, err := w.service.pointsOf(ctx, st)
	if i := slices.IndexFunc(points, func(p offsite.Point) bool { return p.ID == st.claim.Tenure.HandoverPoint }); i < 0 || i == len(points)-1 {
		return err
	}
	return w.removeFormer(ctx, st)
}
