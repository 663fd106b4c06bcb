package cluster

import (
	"vmctl/node/records"
	"vmctl/store"
)

// DeleteClusterSettingsLocally deletes this node's copy of the cluster-wide settings without
// notifying the peer, and returns the keys that had a value. A node calls it when it joins a
// cluster, so that the user accounts of its former cluster do not enter the new one. The caller
// must first call SuspendPeerRecordMerges.
func (x *RecordSyncer) DeleteClusterSettingsLocally() (deletedKeys []string, err error) {
	err = x.db.Update(func(tx *store.Tx) error {
		var keys []string
		for row, err := range records.SharedSettings.ScanPrefix(tx, "") {
			if err != nil {
				return err
			}
			if keys = append(keys, row.Key); len(row.Value.Value) > 0 {
				deletedKeys = append(deletedKeys, row.Key)
			}
		}
		for _, key := range keys {
			if err := records.SharedSettings.DeleteIfExists(tx, key); err != nil {
				return err
			}
		}
		return nil
	})
	return deletedKeys, err
}
