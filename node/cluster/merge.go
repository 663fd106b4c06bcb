package cluster

import (
	"errors"
	"slices"
	"time"

	"vmctl/node/records"
	"vmctl/store"
)

// SuspendPeerRecordMerges keeps this node from merging other nodes' records until release is called.
func (x *RecordSyncer) SuspendPeerRecordMerges() (release func()) {
	x.mergeMu.Lock()
	return x.mergeMu.Unlock
}

// MergeFromPeer stores the records in a message from another node that are newer than this node's.
func (x *RecordSyncer) MergeFromPeer(node string, theirs SyncMessage) error {
	x.mergeMu.Lock()
	defer x.mergeMu.Unlock()
	if x.members.Identity() == nil {
		return errors.New("this node has left the cluster")
	}
	if err := x.members.AddWitnesses(theirs.Witnesses); err != nil {
		return err
	}
	if theirs.Roster.NewerThan(x.members.Roster()) {
		if err := x.local.AdoptRoster(theirs.Roster); err != nil {
			return err
		}
	}
	if _, ok := x.members.Member(node); ok && node == theirs.State.Node {
		x.monitor.SetAdminState(theirs.State)
		x.monitor.setDivergedDisks(node, theirs.Diverged)
	}
	updated, err := x.storeNewer(theirs)
	if err != nil {
		return err
	}
	for id, record := range updated {
		x.local.MergeGuestRecord(id, record)
	}
	ours, err := x.cache.load(x.db)
	if err != nil {
		return err
	}
	if theirs.Digest == ours.digest {
		x.noteSharedKeys(node, ours)
	}

	x.mu.Lock()
	defer x.mu.Unlock()
	peer := x.peer(node)
	switch {
	case theirs.Digest == ours.digest:
		peer.versions = ours.versions
	case !theirs.Brief:
		peer.versions = theirs.versions()
	}
	peer.info, peer.digests, peer.infoSeq = theirs.Node, theirs.Digest != 0, peer.infoSeq+1
	return nil
}

// noteSharedKeys records that a node has the same backup keys, so that this one can drop them when it is removed.
func (x *RecordSyncer) noteSharedKeys(node string, ours *sharedRecords) {
	x.mu.Lock()
	isNoted := x.peer(node).sharedDigest == ours.digest
	x.mu.Unlock()
	if isNoted {
		return
	}

	if err := records.NoteSharedKeys(x.db, node, x.members.Peers(), ours.backups); err != nil { // the next sync tries again
		x.log.Debug("cannot record which backup keys another node has", "node", node, "error", err)
		return
	}
	x.mu.Lock()
	defer x.mu.Unlock()
	x.peer(node).sharedDigest = ours.digest
}

// storeNewer stores the newer records of a message in one transaction, and returns the guest records among them.
func (x *RecordSyncer) storeNewer(theirs SyncMessage) (guests map[string]records.Guest, err error) {
	hasCatalog := !theirs.Brief && (theirs.Digest != 0 || !x.members.IsGrown()) // another node that is joining sends no digest
	isEncrypted := x.isStateEncrypted()
	var hasJoined bool
	err = x.db.UpdateIfChanged(func(tx *store.Tx) (err error) {
		received := guestsToStore(tx, theirs, isEncrypted)
		guests, err = mergeTable(tx, records.Guests, received, func(unknown records.Guest) bool { return unknown.Removed })
		if err == nil && isJoining(tx) {
			hasJoined = hasCatalog
			if hasCatalog {
				err = adoptCatalog(tx, x.writer(), theirs.Backups)
			}
			theirs.Backups = nil
		}
		if err != nil {
			return err
		}
		return mergeSettings(tx, theirs)
	})
	if err == nil && hasJoined {
		x.TriggerSync()
	}
	return guests, err
}

// mergeTable stores the received records that are new or newer, and returns them. If isUnwanted is not nil, it may
// reject the new ones.
func mergeTable[T interface{ NewerThan(T) bool }](tx *store.Tx, table store.Table[T], received map[string]T,
	isUnwanted func(T) bool,
) (map[string]T, error) {
	merged := map[string]T{}
	for key, record := range received {
		row, err := table.Get(tx, key)
		isKnown := err == nil
		accept := !isKnown || record.NewerThan(row.Value)
		if !isKnown && isUnwanted != nil {
			accept = !isUnwanted(record)
		}
		if !accept {
			continue
		}
		if _, err := table.Put(tx, key, record); err != nil {
			return nil, err
		}
		merged[key] = record
	}
	return merged, nil
}

// tombstoneTTL is how long the record of a removed guest is retained after all nodes know of the
// removal. Without that record, a sync that began before the removal could bring the guest back.
const tombstoneTTL = 10 * time.Minute

// pruneTombstones deletes the records of removed guests. Each is deleted tombstoneTTL after the
// other nodes' messages first showed that all of them know of the removal.
func (x *RecordSyncer) pruneTombstones() error {
	ours, err := x.cache.load(x.db)
	if err != nil {
		return err
	}
	nodes := x.members.Peers()
	x.mu.Lock()
	defer x.mu.Unlock()
	var expired []string
	for id, record := range ours.versions {
		isUnaware := func(node string) bool {
			other, known := x.peer(node).versions[id]
			return x.peer(node).versions == nil || known && !other.Removed
		}
		if !record.Removed || slices.ContainsFunc(nodes, isUnaware) {
			delete(x.tombstoneSince, id) // the guest may have been recreated
			continue
		}
		since, seen := x.tombstoneSince[id]
		switch {
		case !seen:
			x.tombstoneSince[id] = time.Now()
		case time.Since(since) > tombstoneTTL:
			expired = append(expired, id)
			delete(x.tombstoneSince, id)
		}
	}
	if len(expired) == 0 {
		return nil
	}
	return x.db.Update(func(tx *store.Tx) error {
		for _, id := range expired {
			if err := records.Guests.DeleteIfExists(tx, id); err != nil {
				return err
			}
		}
		return nil
	})
}
