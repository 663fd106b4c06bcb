package cluster

import (
	"maps"
	"sync"

	"vmctl/node/records"
	"vmctl/store"
)

// SetEncryptionCheck says how to tell whether this node's state directory is encrypted. It must precede the first sync.
func (p *Peers) SetEncryptionCheck(isStateEncrypted func() bool) {
	p.Syncer.isStateEncrypted = isStateEncrypted
}

// IsStateEncrypted reports whether this node's state directory is known to be encrypted.
func (p *Peers) IsStateEncrypted() bool { return p.Syncer.isStateEncrypted() }

// WouldLoseEncryption reports whether a node's state directory is encrypted, and this node's is not.
func (p *Peers) WouldLoseEncryption(from string) bool {
	return p.Info(from).IsStateEncrypted && !p.IsStateEncrypted()
}

// guestsToStore returns the guest records of a message as this node may store them; see records.Guest.ToStore.
func guestsToStore(tx *store.Tx, theirs SyncMessage, isEncrypted bool) map[string]records.Guest {
	guests := make(map[string]records.Guest, len(theirs.Guests))
	for id, record := range theirs.Guests {
		var stored *records.Guest
		if row, err := records.Guests.Get(tx, id); err == nil {
			stored = &row.Value
		}
		local, _ := records.LocalStates.Get(tx, id) // most nodes have none

		record.IsFromEncrypted = record.IsFromEncrypted || theirs.Node.IsStateEncrypted
		guests[id] = record.ToStore(stored, isEncrypted || local.Value.HasDisks())
	}
	return guests
}

// omitIncomplete takes the records without their current secrets out of a message. A node that does not know of such copies
// would take them for complete, and boot a guest from one.
func (s *sharedRecords) omitIncomplete(k *SyncMessage) {
	cloneVersions := sync.OnceFunc(func() { k.Versions = maps.Clone(k.Versions) })
	for id, row := range s.guests {
		if !row.Value.HasCurrentSecrets() {
			cloneVersions()
			delete(k.Versions, id)
			delete(k.Guests, id)
		}
	}
}

// EncryptedFiles is pool.Manager.EncryptedFiles of the node.
func (info NodeInfo) EncryptedFiles() []string {
	return info.Pools.EncryptedFiles(info.IsStateEncrypted)
}
