package dr

import (
	"cmp"
	"context"
	"crypto/sha256"
	"fmt"
	"slices"
	"time"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/offsite"
	"vmctl/snapshot"
	"vmctl/vm/disk"
	"vmctl/vm/specs"
	"vmctl/vm/wait"
)

// removalPause keeps a removal that always fails from reading the disks all the time.
const removalPause = time.Minute

// removeFormer removes the guest that the claim in force has replaced.
func (w *worker) removeFormer(ctx context.Context, st standing) error {
	if err := w.service.checkFormerRemovable(st); err != nil {
		return err
	}
	if w.removal.err != nil && time.Since(w.removal.at) < removalPause && !isAsKept(st.guest, st.claim.Kept) {
		return w.removal.err
	}
	if err := w.keepFormerDisks(ctx, st, st.claim.Tenure.Generation); err != nil {
		return err
	}
	w.Peers.SyncAll(ctx)                                       // the owner leaves the files whose tokens it does not know
	if err := w.service.checkFormerRemovable(st); err != nil { // a snapshot can take hours
		return err
	}
	diverged := w.Diverged.Describe(st.guest)
	if w.removal.err, w.removal.at = w.Agent.Remove(ctx, w.id, false), time.Now(); w.removal.err != nil {
		return w.removal.err
	}
	for _, d := range diverged {
		text := fmt.Sprintf("removed the diverged disks of %s, epoch %d, on node %s: the guest is a former one, and the replica was complete", st.name(), d.Epoch, d.Node)
		w.Journal.Record(events.Warning, "kept-removed", st.name(), text)
	}
	return nil
}

// checkFormerRemovable fails if a node has, or may have, diverged disks with the only copy of some writes. They would go with the guest.
func (s *Service) checkFormerRemovable(st standing) error {
	if st.guest == nil {
		return nil
	}
	for _, node := range s.Peers.Names() {
		if !s.Peers.IsReachable(node) {
			return api.Errorf(api.Unreachable, "node %s must answer, so that the guest's former disks can be removed", node)
		}
	}
	list, err := st.guest.Secondary.Diverged.LastKnown()
	for _, theirs := range s.Diverged.OnOtherNodes(st.guest) {
		list = append(list, theirs...)
	}
	for _, d := range list {
		if !d.ReplicaComplete || d.OwnerAltered {
			return api.Errorf(api.Unsafe, "the former guest has diverged disks of epoch %d, which may be the only copy of some writes", d.Epoch).
				WithHint("Export them if you need them, and run `vmctl vm diverged %s --rm %d` on node %s.", st.name(), d.Epoch, s.Node)
		}
	}
	return err
}

// describeLeft lists what this node has left of a former guest.
func describeLeft(g *guest.Guest) (warnings []string) {
	if g == nil {
		return nil
	}
	select {
	case <-g.Removal.CleanupDone():
		for _, file := range g.Removal.RemovalReport().Left {
			warnings = append(warnings, "the former guest has left "+file.String())
		}
	default: // another node has removed it, and has recorded an event
	}
	return warnings
}

// keepFormerDisks takes a snapshot of a former guest that a generation is about to replace, unless its disks are as this site has
// left them. Any node of this site may own that guest.
func (w *worker) keepFormerDisks(ctx context.Context, st standing, generation uint64) error {
	if isAsKept(st.guest, st.claim.Kept) {
		return nil
	}
	name := fmt.Sprint("replaced-", generation)
	for n := 2; w.hasSnapshot(ctx, name); n++ {
		name = fmt.Sprintf("replaced-%d-%d", generation, n)
	}
	awaitChangeTokens(ctx, st.guest)
	options := api.SnapshotOptions{Name: name, NoMemory: true, Full: true, Description: "the disks before those of site " + st.claim.Site + " replaced them"}
	if _, err := w.Agent.TakeSnapshot(ctx, w.id, options, func(api.SnapshotProgress) error { return nil }); err != nil {
		failure := api.AsError(err)
		return api.Errorf(failure.Code, "keep the former disks: %s", failure.Message).
			WithHint("If you do not need them, run `vmctl vm rm %s --force` on node %s.", st.name(), w.Node)
	}
	kept := w.fingerprint(ctx, st.guest.OwnerName(), name)
	if isNeedless := kept.Digest != "" && kept.Digest == st.claim.Kept.Digest; !isNeedless || w.Agent.RemoveSnapshot(ctx, w.id, name) != nil {
		w.Journal.Record(events.Warning, "dr-released", st.name(), fmt.Sprintf("snapshot %s keeps the former disks of %s", name, st.name()))
	}
	return w.claims.amend(w.id, st.claim.Tenure, func(c *offsite.Claim) { c.Kept = kept })
}

func (w *worker) hasSnapshot(ctx context.Context, name string) bool {
	_, err := w.Snapshots.ShowSnapshot(ctx, w.id, name)
	return err == nil
}

// KeptFiles implements guest.StartGate.
func (s *Service) KeptFiles(id string) (tokens []string, isFormer bool, _ error) {
	st, err := s.claims.standingOf(id)
	return st.claim.Kept.Files, st.claim.IsFenced(), err
}

// isAsKept ignores the disks whose changes this node cannot see. The removal leaves those, unless the owner finds them unchanged.
func isAsKept(g *guest.Guest, kept offsite.Fingerprint) bool {
	return kept.Digest != "" && kept.Node == g.OwnerName() && slices.EqualFunc(g.Spec().Disks, kept.Files, func(d specs.Disk, token string) bool {
		return !hasChangeToken(g, d) || token != "" && token == g.DiskFileChangeToken(d)
	})
}

func hasChangeToken(g *guest.Guest, d specs.Disk) bool {
	return g.IsOwner() && !d.IsShared() && !disk.IsDevice(g.DiskFile(d).Path)
}

// awaitChangeTokens waits until the files of a guest that has just stopped are old enough to show the next change. That spares a read of all their data.
func awaitChangeTokens(ctx context.Context, g *guest.Guest) {
	ctx, cancel := context.WithTimeout(ctx, 3*time.Second)
	defer cancel()
	isTooNew := func(d specs.Disk) bool { return hasChangeToken(g, d) && g.DiskFileChangeToken(d) == "" }
	for slices.ContainsFunc(g.Spec().Disks, isTooNew) && wait.Sleep(ctx, tick/10) {
	}
}

// fingerprint describes a snapshot or a point in a node's store. After an error it is empty, and matches no disks.
func (w *worker) fingerprint(ctx context.Context, node, nameOrID string) offsite.Fingerprint {
	store, snap, err := w.findOnNode(ctx, node, nameOrID)
	var manifest snapshot.Manifest
	if err == nil {
		manifest, err = store.ManifestOf(ctx, snap.Key)
	}
	if err != nil {
		w.Log.Info("the former disks will be read before they are removed", "guest", w.id, "reason", err)
		return offsite.Fingerprint{}
	}
	var parts []string
	for _, part := range manifest.Parts {
		parts = append(parts, fmt.Sprintf("%q %d %x", part.Name, part.Size, part.Root))
	}
	slices.Sort(parts)
	return offsite.Fingerprint{Node: node, Files: snap.Files, Digest: fmt.Sprintf("%x", sha256.Sum256(fmt.Append(nil, parts)))}
}

func (w *worker) findOnNode(ctx context.Context, node, nameOrID string) (*snapshot.Store, snapshot.Snapshot, error) {
	store, err := w.Snapshots.OpenStoreOf(ctx, node)
	if err != nil {
		return nil, snapshot.Snapshot{}, err
	}
	list, err := store.ListOfGuest(ctx, w.id)
	if i := slices.IndexFunc(list, func(s snapshot.Snapshot) bool { return s.ID == nameOrID || s.Name == nameOrID }); i >= 0 {
		return store, list[i], nil
	}
	return nil, snapshot.Snapshot{}, cmp.Or(err, fmt.Errorf("node %s lacks %s", node, nameOrID))
}
