package cluster

import (
	"vmctl/node/records"
	"vmctl/store"
)

// ForgetSettings removes those of the pair here, without telling anybody, and names them. It is for a node that
// joins a cluster, under Hold: users of another cluster must not become this one's.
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
