package backup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"vmctl/node/records"
	"vmctl/snapshot"
	"vmctl/store"
	"vmctl/vm"
)

// syncToPeer copies this node's snapshots of protected guests to the peer, and deletes the peer's
// copies of snapshots that the user has removed.
func (s *SnapshotManager) syncToPeer(ctx context.Context) error {
	if !s.peerSyncMu.TryLock() { // a sync is running; the next round handles the rest
		return nil
	}
	defer s.peerSyncMu.Unlock()
	_, local, err := s.listLocal(ctx)
	if err != nil {
		return err
	}
	for _, node := range s.Peers.Names() {
		if failure := s.syncToNode(ctx, node, local); err == nil || errors.Is(err, errNoPeer) {
			err = cmp.Or(failure, err)
		}
	}
	return err
}

// copyKey returns the key of the status of a snapshot's copy on a node. A pair needs no node in it.
func (s *SnapshotManager) copyKey(id, node string) string {
	if s.Peers.Members.IsGrown() {
		return id + "@" + node
	}
	return id
}

func (s *SnapshotManager) syncToNode(ctx context.Context, name string, local []storedSnapshot) error {
	copies, keys, err := s.copyRecords(name)
	if err != nil {
		return err
	}
	missing := slices.DeleteFunc(slices.Clone(local), func(k storedSnapshot) bool {
		return copies[k.ID].Created || copies[k.ID].Remove || !s.needsPeerCopy(k) || s.Peers.PartnerOf(k.VM) != name
	})
	stale := slices.ContainsFunc(slices.Collect(maps.Values(copies)), func(c records.PeerSnapshotCopyStatus) bool { return c.Remove })
	if len(missing) == 0 && !stale {
		return nil
	}
	peerStore, err := s.Peer.open(ctx, name)
	if err != nil {
		return err
	}
	peerSnapshots, err := peerStore.List(ctx)
	partial := len(snapshot.UnreadableSnapshotKeys(err)) > 0
	if partial {
		err = nil
	}
	if err != nil {
		return fmt.Errorf("list the snapshots of node %s: %w", name, err)
	}
	for _, snap := range peerSnapshots {
		if copies[snap.ID].Remove {
			err = errors.Join(err, peerStore.Remove(ctx, snap.Key))
		}
	}
	if err != nil {
		return err
	}
	for id, c := range copies {
		gone := !slices.ContainsFunc(local, func(k storedSnapshot) bool { return k.ID == id }) && !slices.ContainsFunc(peerSnapshots, func(o snapshot.Snapshot) bool { return o.ID == id })
		if (c.Remove || gone) && !partial { // if the peer has unreadable snapshot records (partial), one may be this copy, so keep tracking it
			if err := s.setCopyRecord(keys[id], nil); err != nil {
				return err
			}
		}
	}
	for _, snap := range missing {
		if !slices.ContainsFunc(peerSnapshots, func(o snapshot.Snapshot) bool { return o.ID == snap.ID }) {
			_, err = snap.store.Copy(ctx, snap.Snapshot, peerStore, func(int64) {})
		}
		if err != nil {
			return fmt.Errorf("copy snapshot %s of %s to node %s: %w", snap.Name, snap.Spec.Name, name, err)
		}
		if err := s.markCopied(s.copyKey(snap.ID, name)); err != nil {
			return err
		}
		s.Log.Info("the other node has a copy of the snapshot", "vm", snap.Spec.Name, "snapshot", snap.Name, "node", name)
	}
	return nil
}

// needsPeerCopy reports whether the peer should have a copy of a local snapshot.
func (s *SnapshotManager) needsPeerCopy(k storedSnapshot) bool {
	g := s.Guests.Get(k.VM)
	if k.Replica && g != nil && !g.IsOwner() { // a snapshot of a replica is not copied to the owner, which has the guest itself
		return false
	}
	isSource := k.Node == s.Node || g != nil && g.IsOwner() && s.Peers.Members.IsGrown() // a new replica's node gets the older snapshots too
	return isSource && !k.Passing && g != nil && g.Spec().Protection.Level != vm.ProtectNone
}

// copyRecords returns the status of each copy on a node, and its key, by snapshot ID. In a grown cluster
// it omits the copies that the former pair has made, which may be on any node.
func (s *SnapshotManager) copyRecords(node string) (copies map[string]records.PeerSnapshotCopyStatus, keys map[string]string, err error) {
	copies, keys = map[string]records.PeerSnapshotCopyStatus{}, map[string]string{}
	grown := s.Peers.Members.IsGrown()
	err = s.db.View(func(tx *store.Tx) error {
		for row, err := range records.SnapshotCopies.ScanPrefix(tx, "") {
			if err != nil {
				return err
			}
			if id, on, _ := strings.Cut(row.Key, "@"); on == node || on == "" && (!grown || row.Value.Remove) {
				copies[id], keys[id] = records.PeerSnapshotCopyStatus{Created: row.Value.Created, Remove: row.Value.Remove || copies[id].Remove}, row.Key
			}
		}
		return nil
	})
	return copies, keys, err
}

// markCopied records that the peer has a copy of a snapshot. It leaves the record's Remove flag as
// it is, because the user may have deleted the snapshot during the copy.
func (s *SnapshotManager) markCopied(id string) error {
	return s.db.Update(func(tx *store.Tx) error {
		row, err := records.SnapshotCopies.Get(tx, id)
		if err != nil && !errors.Is(err, store.ErrNotFound) {
			return err
		}
		row.Value.Created = true
		_, err = records.SnapshotCopies.Put(tx, id, row.Value)
		return err
	})
}

// setCopyRecord stores the status of the peer's copy of a snapshot, or deletes that status if c is
// nil.
func (s *SnapshotManager) setCopyRecord(id string, c *records.PeerSnapshotCopyStatus) error {
	return s.db.Update(func(tx *store.Tx) error {
		if c == nil {
			return records.SnapshotCopies.DeleteIfExists(tx, id)
		}
		_, err := records.SnapshotCopies.Put(tx, id, *c)
		return err
	})
}

// RemoveLocalCopy removes a snapshot from this node's repository, and leaves the peer's copy.
func (s *SnapshotManager) RemoveLocalCopy(ctx context.Context, snapshotKey string) error {
	localStore, err := s.LocalStore.Open(ctx)
	if err != nil {
		return err
	}
	defer s.needsPrune.Store(true)
	return localStore.Remove(ctx, snapshotKey)
}

// remove deletes a snapshot from both nodes. If the peer is unreachable, its copy is deleted later.
func (s *SnapshotManager) remove(ctx context.Context, snap storedSnapshot) error {
	onPeer, reachable := false, s.Peer.Reachable()
	for _, node := range s.Peers.Names() {
		copies, _, err := s.copyRecords(node)
		if err != nil {
			return err
		}
		mayHaveIt := !slices.Contains(reachable, node) && (snap.Node != s.Node || len(snap.nodes) > 1)
		if !copies[snap.ID].Created && !snap.isOn(node) && !mayHaveIt && snap.Node != node {
			continue
		}
		onPeer = true // record the removal first, or syncToPeer would copy the snapshot again
		if err := s.setCopyRecord(s.copyKey(snap.ID, node), &records.PeerSnapshotCopyStatus{Remove: true}); err != nil {
			return err
		}
	}
	if snap.isOn(s.Node) {
		if err := snap.store.Remove(ctx, snap.Key); err != nil {
			return err
		}
	}
	s.needsPrune.Store(true)
	if !onPeer {
		return nil
	}
	if err := s.syncToPeer(ctx); err != nil {
		s.Log.Info("a removed snapshot stays on the other node for now", "snapshot", snap.Name, "reason", err)
	}
	return nil
}

// FetchSoleCopies copies the snapshots that only the given node has to this node, and returns their number.
func (s *SnapshotManager) FetchSoleCopies(ctx context.Context, node string) (fetched int, _ error) {
	peerStore, err := s.Peer.open(ctx, node)
	if err != nil {
		return 0, err
	}
	theirs, err := peerStore.List(ctx) // unlike list, this fails if the node does not answer
	if err != nil && len(snapshot.UnreadableSnapshotKeys(err)) == 0 {
		return 0, err
	}
	all, err := s.list(ctx)
	if err != nil {
		return 0, err
	}
	for _, snap := range theirs {
		if snap.Passing || slices.ContainsFunc(all, func(k storedSnapshot) bool { return k.ID == snap.ID && !slices.Equal(k.nodes, []string{node}) }) {
			continue
		}
		if _, err := s.fetch(ctx, storedSnapshot{snap, peerStore, []string{node}}); err != nil {
			return fetched, fmt.Errorf("snapshot %s of %s: %w", snap.Name, snap.Spec.Name, err)
		}
		fetched++
	}
	return fetched, nil
}
