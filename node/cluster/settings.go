package cluster

import (
	"vmctl/node/records"
	"vmctl/store"
)

// DropSettings deletes the cluster-wide settings locally, without notifying the peer, and returns
// the keys that had a value. A joining node calls it under BlockMerges, so that the user accounts
// of its former cluster do not enter the new one.
func (x *Exchange) DropSettings() (dropped []string, err error) {
	err = x.db.Update(func(tx *store.Tx) error {
		var keys []string
		for row, err := range records.SharedSettings.Prefix(tx, "") {
			if err != nil {
				return err
			}
			if keys = append(keys, row.Key); len(row.Value.Value) > 0 {
				dropped = append(dropped, row.Key)
			}
		}
		for _, key := range keys {
			if err := records.SharedSettings.Remove(tx, key); err != nil {
				return err
			}
		}
		return nil
	})
	return dropped, err
}
