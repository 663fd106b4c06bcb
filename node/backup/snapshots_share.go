package backup

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"

	"vmctl/node/records"
	"vmctl/snapshot"
	"vmctl/store"
	"vmctl/vm"
)

// syncToPeer copies this node's snapshots of protected guests to the peer, and deletes the peer's
// copies of snapshots that the user has removed.
func (s *Snapshots) share(ctx context.Context) error {
	if !s.sharing.TryLock() { // a sync is running; the next round handles the rest
		return nil
	}
	defer s.sharing.Unlock()
	copies, err := s.copies()
	if err != nil {
		return err
	}
	_, mine, err := s.here(ctx)
	if err != nil {
		return err
	}
	missing := slices.DeleteFunc(slices.Clone(mine), func(k kept) bool { return copies[k.ID].Made || !s.isForBoth(k) })
	stale := slices.ContainsFunc(slices.Collect(maps.Values(copies)), func(c records.SnapshotCopy) bool { return c.Remove })
	if len(missing) == 0 && !stale {
		return nil
	}
	other, name, err := s.Peer.open(ctx)
	if err != nil {
		return err
	}
	theirs, err := other.List(ctx)
	partial := len(snapshot.Unreadable(err)) > 0
	if partial {
		err = nil
	}
	if err != nil {
		return fmt.Errorf("list the snapshots of node %s: %w", name, err)
	}
	for _, one := range theirs {
		if copies[one.ID].Remove {
			err = errors.Join(err, other.Remove(ctx, one.Key))
		}
	}
	if err != nil {
		return err
	}
	for id, c := range copies {
		gone := !slices.ContainsFunc(mine, func(k kept) bool { return k.ID == id }) && !slices.ContainsFunc(theirs, func(o snapshot.Snapshot) bool { return o.ID == id })
		if (c.Remove || gone) && !partial { // an unreadable record may be this copy
			if err := s.note(id, nil); err != nil {
				return err
			}
		}
	}
	for _, one := range missing {
		if _, err := one.shelf.Copy(ctx, one.Snapshot, other, func(int64) {}); err != nil {
			return fmt.Errorf("copy snapshot %s of %s to node %s: %w", one.Name, one.Spec.Name, name, err)
		}
		if err := s.copied(one.ID); err != nil {
			return err
		}
		s.Commands.Log.Info("the other node has a copy of the snapshot", "vm", one.Spec.Name, "snapshot", one.Name, "node", name)
	}
	return nil
}

// needsPeerCopy reports whether the peer should have a copy of a local snapshot.
func (s *Snapshots) isForBoth(k kept) bool {
	g := s.Commands.Guests.Get(k.VM)
	if k.Replica && g != nil && !g.IsMine() { // spare the owner, which has the guest itself
		return false
	}
	return k.Node == s.Commands.Node && !k.Passing && g != nil && g.Spec().Protection.Level != vm.ProtectNone
}

func (s *Snapshots) copies() (map[string]records.SnapshotCopy, error) {
	copies := map[string]records.SnapshotCopy{}
	err := s.Commands.DB.View(func(tx *store.Tx) error {
		for row, err := range records.SnapshotCopies.Prefix(tx, "") {
			if err != nil {
				return err
			}
			copies[row.Key] = row.Value
		}
		return nil
	})
	return copies, err
}

// markCopied records that the peer has a copy. It preserves the Remove flag, in case the snapshot
// was deleted during the copy.
func (s *Snapshots) copied(id string) error {
	return s.Commands.DB.Update(func(tx *store.Tx) error {
		row, err := records.SnapshotCopies.Get(tx, id)
		if err != nil && !errors.Is(err, store.ErrNotFound) {
			return err
		}
		row.Value.Made = true
		_, err = records.SnapshotCopies.Put(tx, id, row.Value)
		return err
	})
}

// setCopyRecord stores the record of a peer copy, or deletes the record if c is nil.
func (s *Snapshots) note(id string, c *records.SnapshotCopy) error {
	return s.Commands.DB.Update(func(tx *store.Tx) error {
		if c == nil {
			return records.SnapshotCopies.Remove(tx, id)
		}
		_, err := records.SnapshotCopies.Put(tx, id, *c)
		return err
	})
}

// RemoveLocalCopy removes a snapshot from this node's repository, and leaves the peer's copy.
func (s *Snapshots) RemoveLocalCopy(ctx context.Context, key string) error {
	shelf, err := s.Local.Shelf(ctx)
	if err != nil {
		return err
	}
	defer s.unused.Store(true)
	return shelf.Remove(ctx, key)
}

// remove deletes a snapshot from both nodes. If the peer is unreachable, its copy is deleted later.
func (s *Snapshots) remove(ctx context.Context, one kept) error {
	copies, err := s.copies()
	if err != nil {
		return err
	}
	elsewhere := copies[one.ID].Made || len(one.nodes) > 1 || one.Node != s.Commands.Node
	if elsewhere { // record this first, or a sync would copy the snapshot again
		if err := s.note(one.ID, &records.SnapshotCopy{Remove: true}); err != nil {
			return err
		}
	}
	if one.isOn(s.Commands.Node) {
		if err := one.shelf.Remove(ctx, one.Key); err != nil {
			return err
		}
	}
	s.unused.Store(true)
	if !elsewhere {
		return nil
	}
	if err := s.share(ctx); err != nil {
		s.Commands.Log.Info("a removed snapshot stays on the other node for now", "snapshot", one.Name, "reason", err)
	}
	return nil
}
