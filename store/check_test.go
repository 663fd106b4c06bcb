package store

import (
	"bytes"
	"errors"
	"fmt"

	bolt "go.etcd.io/bbolt"
)

// maxFindings limits the errors that check reports, because one bad page can cause many.
const maxFindings = 20

// check verifies the structure of every page, bbolt's own consistency and every record's checksum,
// and returns the findings as ErrCorrupt. It blocks writers meanwhile.
func (db *DB) check() (err error) {
	if why := db.broken.Load(); why != nil && errors.Is(*why, ErrCorrupt) {
		return *why
	}
	defer db.recoverDamage(&err, anyPanic)()
	// bbolt's check must exclude writers, so use a write transaction that is never committed.
	return db.begin(true, func(tx *Tx) error {
		// Run our check first, because bbolt's can crash the process on a damaged structure.
		if _, err := verifyFile(db.file); err != nil {
			return corruptError(db.path, "%v", err)
		}
		var found []error
		for e := range tx.bolt.Check() {
			found = append(found, e)
		}
		found = append(found, checkRecords(tx.bolt)...)
		if len(found) == 0 {
			return nil
		}
		if len(found) > maxFindings {
			found = append(found[:maxFindings:maxFindings], fmt.Errorf("and %d more", len(found)-maxFindings))
		}
		return corruptError(db.path, "%v", errors.Join(found...))
	})
}

func checkRecords(tx *bolt.Tx) (found []error) {
	_ = tx.ForEach(func(bucket []byte, b *bolt.Bucket) error {
		if bytes.Equal(bucket, systemBucket) {
			return nil
		}
		return b.ForEach(func(key, raw []byte) error {
			if _, err := decodeRecord(bucket, key, raw, nil); err != nil {
				found = append(found, err)
			}
			return nil
		})
	})
	return found
}
