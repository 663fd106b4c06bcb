package store

import (
	"bytes"
	"iter"

	bolt "go.etcd.io/bbolt"
)

// ascend yields a bucket's keys and raw records in order, starting at the key from. The caller may
// write to the bucket during iteration. If the transaction has ended, ascend yields a nil key.
func (tx *Tx) ascend(bucket, from []byte) iter.Seq2[[]byte, []byte] {
	return tx.walk(bucket, func(c *bolt.Cursor) ([]byte, []byte) { return c.Seek(from) }, func(c *bolt.Cursor, last []byte) ([]byte, []byte) {
		k, v := c.Seek(last)
		if bytes.Equal(k, last) {
			return c.Next()
		}
		return k, v
	}, (*bolt.Cursor).Next)
}

// descend is like ascend, but starts at the last key and goes backward.
func (tx *Tx) descend(bucket []byte) iter.Seq2[[]byte, []byte] {
	return tx.walk(bucket, (*bolt.Cursor).Last, func(c *bolt.Cursor, last []byte) ([]byte, []byte) {
		if k, _ := c.Seek(last); k == nil {
			return c.Last()
		}
		return c.Prev()
	}, (*bolt.Cursor).Prev)
}

// walk iterates with a cursor. A write to the bucket invalidates bbolt's cursor, so in a write
// transaction every step uses reseek instead of next.
func (tx *Tx) walk(bucket []byte, first func(*bolt.Cursor) ([]byte, []byte),
	reseek func(c *bolt.Cursor, last []byte) ([]byte, []byte), next func(*bolt.Cursor) ([]byte, []byte),
) iter.Seq2[[]byte, []byte] {
	return func(yield func([]byte, []byte) bool) {
		b, err := tx.read(bucket)
		if err != nil {
			yield(nil, nil)
			return
		}
		if b == nil {
			return
		}
		c := b.Cursor()
		for k, v := first(c); k != nil; {
			last := bytes.Clone(k)
			if !yield(last, v) {
				return
			}
			switch {
			case tx.bolt == nil:
				yield(nil, nil)
				return
			case tx.bolt.Writable():
				k, v = reseek(c, last)
			default:
				k, v = next(c)
			}
		}
	}
}
