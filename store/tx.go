package store

import (
	"errors"
	"fmt"

	bolt "go.etcd.io/bbolt"
	berrors "go.etcd.io/bbolt/errors"
)

// Tx is an open transaction. It is valid only inside the function passed to View or Update, and
// only on that function's goroutine.
type Tx struct {
	bolt  *bolt.Tx
	wrote bool // a bucket was opened for writing
}

// read returns a bucket, or nil if it was never written to.
func (tx *Tx) read(bucket []byte) (*bolt.Bucket, error) {
	if tx.bolt == nil {
		return nil, fmt.Errorf("read %s: transaction %w", describeBucket(bucket), ErrClosed)
	}
	return tx.bolt.Bucket(bucket), nil
}

// write returns a bucket for writing, and creates it if necessary.
func (tx *Tx) write(bucket []byte) (*bolt.Bucket, error) {
	if tx.bolt == nil {
		return nil, fmt.Errorf("write %s: transaction %w", describeBucket(bucket), ErrClosed)
	}
	if !tx.bolt.Writable() {
		return nil, fmt.Errorf("write %s: %w", describeBucket(bucket), ErrReadOnly)
	}
	tx.wrote = true
	b, err := tx.bolt.CreateBucketIfNotExists(bucket)
	if err != nil {
		return nil, fmt.Errorf("write %s: %w", describeBucket(bucket), err)
	}
	return b, nil
}

// nextRevision increments and returns the file-wide revision counter.
func (tx *Tx) nextRevision() (uint64, error) {
	b := tx.bolt.Bucket(systemBucket)
	if b == nil {
		return 0, errors.New("the store's revision counter is missing")
	}
	return b.NextSequence()
}

// put stores value under key if check accepts the existing record. check may change the epoch to
// store, which defaults to the existing one.
func (tx *Tx) put(bucket []byte, key string, value any, check func(old stamp, exists bool, epoch *uint64) error) (uint64, error) {
	b, err := tx.write(bucket)
	if err != nil {
		return 0, err
	}
	k := []byte(key)
	var old stamp
	raw := b.Get(k)
	if raw != nil {
		if old, err = decodeRecord(bucket, k, raw, nil); err != nil {
			return 0, err
		}
	}
	epoch := old.epoch
	if err := check(old, raw != nil, &epoch); err != nil {
		return 0, fmt.Errorf("write %s %q: %w", describeBucket(bucket), key, err)
	}
	revision, err := tx.nextRevision()
	if err != nil {
		return 0, err
	}
	record, err := encodeRecord(bucket, k, stamp{revision, epoch}, value)
	if err != nil {
		return 0, err
	}
	if err := b.Put(k, record); err != nil {
		return 0, fmt.Errorf("write %s %q: %w", describeBucket(bucket), key, explainKey(err))
	}
	return revision, nil
}

func explainKey(err error) error {
	switch {
	case errors.Is(err, berrors.ErrKeyRequired):
		return errors.New("the key is empty")
	case errors.Is(err, berrors.ErrKeyTooLarge):
		return fmt.Errorf("the key is longer than %d bytes", bolt.MaxKeySize)
	}
	return err
}
