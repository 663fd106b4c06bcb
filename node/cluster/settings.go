package cluster

import (
	"vmctl/node/records"
	"vmctl/store"
)

// DropSettings deletes the cluster-wide settings locally, without notifying the peer, and returns
// the keys that had a value. A joining node calls it under BlockMerges, so that the user accounts
// of its former cluster do not enter the new one.
func (x *Exchange) ForgetSettings() (had []string, err error) {
	err = x.db.Update(func(tx *store.Tx) error {
		var keys []string
		for row, err := range records.PairSettings.Prefix(tx, "") {
			if err != nil {
				return err
			}
			if keys = append(keys, row.Key); len(row.Value.Value) > 0 {
				had = append(had, row.Key)
			}
		}
		for _, key := range keys {
			if err := records.PairSettings.Remove(tx, key); err != nil {
				return err
			}
		}
		return nil
	})
	return had, err
}
