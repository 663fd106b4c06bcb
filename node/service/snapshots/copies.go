package snapshots

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"vmctl/node/api"
	"vmctl/node/pool"
	"vmctl/node/records"
	"vmctl/snapshot"
	"vmctl/store"
	"vmctl/vm/specs"
)

// syncCopies copies this node's snapshots to the nodes that should have them, and deletes other nodes'
// copies of snapshots that the user has removed.
func (s *Stores) syncCopies(ctx context.Context) error {
	if !s.syncMu.TryLock() { // a sync is running; the next round handles the rest
		return nil
	}
	defer s.syncMu.Unlock()
	_, local, err := s.listLocal(ctx)
	if err != nil {
		return err
	}
	for _, node := range s.Peers.Names() {
		if failure := s.syncToNode(ctx, node, local); err == nil || errors.Is(err, errUnreachable) {
			err = cmp.Or(failure, err)
		}
	}
	return err
}

// copyNow gives a guest's partner its copy of a local snapshot, without waiting for the next round.
func (s *Stores) copyNow(ctx context.Context, snap storedSnapshot, partner string) error {
	remoteStore, err := s.remotes.open(ctx, partner)
	if err != nil {
		return err
	}

	// A round that is running may make a second record, which listLocal hides.
	_, err = snap.store.Copy(ctx, snap.Snapshot, remoteStore, func(int64) {})
	if err != nil {
		return err
	}
	return s.markCopied(s.copyKey(snap.ID, partner), s.Peers.InstallationOf(partner))
}

// hasAssignedPartners reports whether each guest has a partner of its own, which can change. Otherwise all copies are
// on the only other node.
func (s *Stores) hasAssignedPartners() bool { return s.Peers.AssignedPartners() != nil }

// copyKey returns the key of the status of a snapshot's copy on a node. A pair needs no node in it.
func (s *Stores) copyKey(id, node string) string {
	if s.hasAssignedPartners() {
		return id + "@" + node
	}
	return id
}

func (s *Stores) syncToNode(ctx context.Context, name string, local []storedSnapshot) error {
	copies, keys, err := s.copyRecords(name)
	if err != nil {
		return err
	}
	installation := s.Peers.InstallationOf(name)
	missing := slices.DeleteFunc(slices.Clone(local), func(k storedSnapshot) bool {
		c := copies[k.ID]
		return c.Created && c.Installation >= installation || c.Remove || s.copyHolder(k) != name
	})
	stale := slices.ContainsFunc(slices.Collect(maps.Values(copies)), func(c records.PeerSnapshotCopyStatus) bool { return c.Remove })
	if len(missing) == 0 && !stale {
		return nil
	}
	remoteStore, err := s.remotes.open(ctx, name)
	if err != nil {
		return err
	}
	remoteSnapshots, err := remoteStore.List(ctx)
	partial := len(snapshot.UnreadableSnapshotKeys(err)) > 0
	if partial {
		err = nil
	}
	if err != nil {
		return fmt.Errorf("list the snapshots of node %s: %w", name, err)
	}
	for _, snap := range remoteSnapshots {
		if copies[snap.ID].Remove {
			err = errors.Join(err, remoteStore.Remove(ctx, snap.Key))
		}
	}
	if err != nil {
		return err
	}

	isLocal, isRemote := map[string]bool{}, map[string]bool{}
	for i := range local {
		isLocal[local[i].ID] = true
	}
	for i := range remoteSnapshots {
		isRemote[remoteSnapshots[i].ID] = true
	}
	for id, c := range copies {
		gone := !isLocal[id] && !isRemote[id]
		if (c.Remove || gone) && !partial { // if the node has unreadable snapshot records (partial), one may be this copy, so keep tracking it
			if err := s.setCopyRecord(keys[id], nil); err != nil {
				return err
			}
		}
	}
	for _, snap := range missing {
		if !isRemote[snap.ID] {
			_, err = snap.store.Copy(ctx, snap.Snapshot, remoteStore, func(int64) {})
		}
		if err != nil {
			return fmt.Errorf("copy snapshot %s of %s to node %s: %w", snap.Name, snap.Spec.Name, name, err)
		}
		if err := s.markCopied(s.copyKey(snap.ID, name), installation); err != nil {
			return err
		}
		s.Log.Info("another node has a copy of the snapshot", "vm", snap.Spec.Name, "snapshot", snap.Name, "node", name)
	}
	return nil
}

// copyHolder returns the other node that should have a copy of a local snapshot, or "". The snapshots of an unprotected guest follow
// it to each new owner, because the node that it has left may be retired.
func (s *Stores) copyHolder(k storedSnapshot) string {
	if s.needsCopy(k) {
		partner := s.Peers.PartnerOf(k.VM)
		if s.awaitsEncryptedReplica(k.VM, partner) {
			return ""
		}
		return partner
	}

	g := s.Guests.Get(k.VM)
	isSource := k.Node == s.Node || !s.Peers.IsMember(k.Node)
	if g == nil || g.IsOwner() || g.HasConfiguredProtection() || k.Passing || k.Replica || !isSource {
		return ""
	}
	return g.OwnerName()
}

// awaitsEncryptedReplica reports whether a guest's data must stay on encrypted storage, and its partner has not been admitted to
// hold a replica. A snapshot has the same data.
func (s *Stores) awaitsEncryptedReplica(guestID, partner string) bool {
	g := s.Guests.Get(guestID)
	_, hasReplica := s.Peers.Info(partner).ReplicaPools[guestID]
	if g == nil || hasReplica || g.Spec().Protection.AllowUnencrypted || g.OwnerName() == partner {
		return false
	}

	encrypted, err := records.DisksEncryptedOn(s.db, guestID, func(string) bool { return true })
	return err != nil || len(encrypted) > 0
}

// checkStaysEncrypted refuses to copy a snapshot from an encrypted host to one that is not, and has no part in the guest.
func (s *Stores) checkStaysEncrypted(snap storedSnapshot) error {
	spec := snap.Spec
	g := s.Guests.Get(snap.VM)
	if g != nil {
		spec = g.Spec()
	}
	if snap.isOn(s.Node) || hasPartIn(g) || spec.Protection.AllowUnencrypted || !slices.ContainsFunc(snap.nodes, s.Peers.WouldLoseEncryption) {
		return nil
	}
	return api.Errorf(api.Unsafe, "%s", pool.UnencryptedText(spec.Name, pool.GuestFiles, "node "+s.Node))
}

// needsCopy reports whether the guest's partner should have a copy of a local snapshot.
func (s *Stores) needsCopy(k storedSnapshot) bool {
	g := s.Guests.Get(k.VM)
	if k.Replica && g != nil && !g.IsOwner() { // a snapshot of a replica is not copied to the owner, which has the guest itself
		return false
	}
	isSource := k.Node == s.Node || g != nil && g.IsOwner() // a new replica's node gets the older snapshots too
	return isSource && !k.Passing && g != nil && g.Spec().Protection.Level != specs.ProtectNone
}

// copyRecords returns the status of each copy on a node, and its key, by snapshot ID. Once partners are assigned,
// it omits the copies that the former pair has made, which may be on any node.
func (s *Stores) copyRecords(node string) (copies map[string]records.PeerSnapshotCopyStatus, keys map[string]string, err error) {
	copies, keys = map[string]records.PeerSnapshotCopyStatus{}, map[string]string{}
	assigned := s.hasAssignedPartners()
	err = s.db.View(func(tx *store.Tx) error {
		for row, err := range records.SnapshotCopies.ScanPrefix(tx, "") {
			if err != nil {
				return err
			}
			if id, on, _ := strings.Cut(row.Key, "@"); on == node || on == "" && (!assigned || row.Value.Remove) {
				row.Value.Remove = row.Value.Remove || copies[id].Remove
				copies[id], keys[id] = row.Value, row.Key
			}
		}
		return nil
	})
	return copies, keys, err
}

// markCopied records that another node has a copy of a snapshot. It leaves the record's Remove flag as
// it is, because the user may have deleted the snapshot during the copy.
func (s *Stores) markCopied(id string, installation uint64) error {
	return s.db.Update(func(tx *store.Tx) error {
		row, err := records.SnapshotCopies.Get(tx, id)
		if err != nil && !errors.Is(err, store.ErrNotFound) {
			return err
		}
		row.Value.Created, row.Value.Installation = true, installation
		_, err = records.SnapshotCopies.Put(tx, id, row.Value)
		return err
	})
}

// setCopyRecord stores the status of another node's copy of a snapshot, or deletes that status if c is
// nil.
func (s *Stores) setCopyRecord(id string, c *records.PeerSnapshotCopyStatus) error {
	return s.db.Update(func(tx *store.Tx) error {
		if c == nil {
			return records.SnapshotCopies.DeleteIfExists(tx, id)
		}
		_, err := records.SnapshotCopies.Put(tx, id, *c)
		return err
	})
}

// remove deletes a snapshot from all nodes. The copy of an unreachable node is deleted later.
func (s *Stores) remove(ctx context.Context, snap storedSnapshot) error {
	hasCopies, err := s.removeHere(ctx, snap)
	if err != nil || !hasCopies {
		return err
	}
	if err := s.syncCopies(ctx); err != nil {
		s.Log.Info("a removed snapshot stays on another node for now", "snapshot", snap.Name, "reason", err)
	}
	return nil
}

// removeHere deletes this node's snapshot, and records which other nodes must delete theirs.
func (s *Stores) removeHere(ctx context.Context, snap storedSnapshot) (hasCopies bool, _ error) {
	mayBeCopying, reachable := !s.syncMu.TryLock(), s.remotes.reachable()
	if !mayBeCopying {
		defer s.syncMu.Unlock()
	}
	for _, node := range s.Peers.Names() {
		copies, _, err := s.copyRecords(node)
		if err != nil {
			return false, err
		}
		mayHaveIt := mayBeCopying && snap.isOn(s.Node) || !slices.Contains(reachable, node) && (snap.Node != s.Node || len(snap.nodes) > 1)
		if !copies[snap.ID].Created && !snap.isOn(node) && !mayHaveIt && snap.Node != node {
			continue
		}
		hasCopies = true // record the removal first, or syncCopies would copy the snapshot again
		if err := s.setCopyRecord(s.copyKey(snap.ID, node), &records.PeerSnapshotCopyStatus{Remove: true}); err != nil {
			return false, err
		}
	}
	if snap.isOn(s.Node) {
		if err := removeEveryRecord(ctx, snap); err != nil {
			return false, err
		}
	}
	s.needsPrune.Store(true)
	return hasCopies, nil
}

// removeEveryRecord also removes the duplicates that listLocal hides.
func removeEveryRecord(ctx context.Context, snap storedSnapshot) error {
	err := snap.store.Remove(ctx, snap.Key)
	others, _ := snap.store.List(ctx) // listLocal reports unreadable records
	for _, other := range others {
		if err == nil && other.ID == snap.ID {
			err = snap.store.Remove(ctx, other.Key)
		}
	}
	return err
}
