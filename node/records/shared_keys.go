package records

import (
	"errors"
	"slices"

	"vmctl/store"
)

// sharedKeys has, for each other node, the IDs of the backup keys that both had when their records were last equal.
var sharedKeys = store.NewTable[[]string]("shared-backup-keys")

// NoteSharedKeys records that a node has this backup catalog. peers are all other nodes.
func NoteSharedKeys(db *store.DB, node string, peers []string, catalog map[string]BackupCatalogEntry) error {
	var ids []string
	for _, entry := range catalog {
		if entry.Target == nil && entry.History == nil {
			continue
		}
		for _, target := range keysOf(entry.AsSetting()) {
			ids = append(ids, keyID(target))
		}
	}
	slices.Sort(ids)

	return db.UpdateIfChanged(func(tx *store.Tx) error {
		stored, _ := sharedKeys.Get(tx, node) // a missing row lists nothing
		if slices.Equal(stored.Value, ids) {
			return nil
		}

		rows, err := sharedKeys.List(tx, "")
		for _, row := range rows {
			if !slices.Contains(peers, row.Key) {
				err = errors.Join(err, sharedKeys.Delete(tx, row.Key))
			}
		}
		for _, peer := range peers {
			row, _ := sharedKeys.Get(tx, peer) // one that has never answered gets an empty row
			_, failure := sharedKeys.Put(tx, peer, row.Value)
			err = errors.Join(err, failure)
		}
		_, failure := sharedKeys.Put(tx, node, ids)
		return errors.Join(err, failure)
	})
}

// isKeyShared reports whether all other nodes are known to have a backup target's key.
func isKeyShared(tx *store.Tx, target BackupTarget) bool {
	rows, err := sharedKeys.List(tx, "")
	for _, row := range rows {
		if !slices.Contains(row.Value, keyID(target)) {
			return false
		}
	}
	return err == nil && len(rows) > 0
}

// ForgetSharedKeys is part of leaving a cluster.
func ForgetSharedKeys(tx *store.Tx) error {
	rows, err := sharedKeys.List(tx, "")
	for _, row := range rows {
		err = errors.Join(err, sharedKeys.Delete(tx, row.Key))
	}
	return err
}
