package store

import (
	"bytes"
	"errors"
	"fmt"
	"iter"
	"strings"

	bolt "go.etcd.io/bbolt"
)

// Table is a stateless handle for a named set of records of type T, ordered by key. When you add a
// field to T, old records decode it as zero, so the zero value must mean the old behaviour.
type Table[T any] struct {
	bucket []byte
}

// SingletonKey is the key used in tables that have a single row.
const SingletonKey = "this"

// Row is one record of a table. Revision changes with every write and is never reused in the life
// of the file. Epoch is a fencing token: PutWithEpoch sets it, and refuses a write with a lower
// one.
type Row[T any] struct {
	Key      string
	Value    T
	Revision uint64
	Epoch    uint64
}

// NewTable returns a handle for the named table. Handles with the same name refer to the same
// table.
func NewTable[T any](name string) Table[T] {
	return Table[T]{bucket: []byte(tablePrefix + name)}
}

// Get returns a row, or ErrNotFound.
func (t Table[T]) Get(tx *Tx, key string) (Row[T], error) {
	b, err := tx.read(t.bucket)
	if err != nil {
		return Row[T]{}, err
	}
	if b != nil && key != "" {
		if raw := b.Get([]byte(key)); raw != nil {
			return t.row([]byte(key), raw)
		}
	}
	return Row[T]{}, t.notFoundError(key)
}

func (t Table[T]) row(key, raw []byte) (Row[T], error) {
	row := Row[T]{Key: string(key)}
	s, err := decodeRecord(t.bucket, key, raw, &row.Value)
	if err != nil {
		return Row[T]{Key: row.Key}, err
	}
	row.Revision, row.Epoch = s.revision, s.epoch
	return row, nil
}

func (t Table[T]) notFoundError(key string) error {
	return fmt.Errorf("%s has no %q: %w", describeBucket(t.bucket), key, ErrNotFound)
}

// Put creates or replaces a row and returns its new revision. The row's epoch is unchanged.
func (t Table[T]) Put(tx *Tx, key string, value T) (revision uint64, err error) {
	return tx.put(t.bucket, key, value, func(stamp, bool, *uint64) error { return nil })
}

// PutWithEpoch is like Put, but also sets the row's epoch. It fails with ErrStaleEpoch if the row
// has a higher one.
func (t Table[T]) PutWithEpoch(tx *Tx, key string, value T, epoch uint64) (revision uint64, err error) {
	return tx.put(t.bucket, key, value, func(old stamp, _ bool, newEpoch *uint64) error {
		if old.epoch > epoch {
			return fmt.Errorf("epoch %d is lower than the row's epoch %d: %w", epoch, old.epoch, ErrStaleEpoch)
		}
		*newEpoch = epoch
		return nil
	})
}

// Create is like Put, but fails with ErrConflict if the row exists.
func (t Table[T]) Create(tx *Tx, key string, value T) (revision uint64, err error) {
	return tx.put(t.bucket, key, value, func(old stamp, exists bool, _ *uint64) error {
		if exists {
			return fmt.Errorf("it already exists (revision %d): %w", old.revision, ErrConflict)
		}
		return nil
	})
}

// DeleteIfExists is like Delete, but a missing row is not an error.
func (t Table[T]) DeleteIfExists(tx *Tx, key string) error {
	err := t.Delete(tx, key)
	if errors.Is(err, ErrNotFound) {
		return nil
	}
	return err
}

// Delete removes a row, or returns ErrNotFound. The row's epoch is lost with it, so PutWithEpoch then
// accepts any epoch. If a writer with an old epoch must still be rejected, keep the row as a
// tombstone instead.
func (t Table[T]) Delete(tx *Tx, key string) error {
	b, err := tx.write(t.bucket)
	if err != nil {
		return err
	}
	// The row is not decoded, so that a damaged row can be deleted.
	if key == "" || b.Get([]byte(key)) == nil {
		return t.notFoundError(key)
	}
	return b.Delete([]byte(key))
}

// List returns all rows whose key begins with prefix, in key order. It fails at the first damaged
// row; iterate over the rows instead to skip damaged ones.
func (t Table[T]) List(tx *Tx, prefix string) ([]Row[T], error) {
	var rows []Row[T]
	for row, err := range t.ScanPrefix(tx, prefix) {
		if err != nil {
			return nil, err
		}
		rows = append(rows, row)
	}
	return rows, nil
}

// ScanPrefix yields the rows whose key begins with prefix. A damaged row is yielded with its key
// and an error, and iteration continues.
func (t Table[T]) ScanPrefix(tx *Tx, prefix string) iter.Seq2[Row[T], error] {
	return func(yield func(Row[T], error) bool) {
		for key, raw := range tx.ascend(t.bucket, []byte(prefix)) {
			if key == nil {
				yield(Row[T]{}, fmt.Errorf("read %s: transaction %w", describeBucket(t.bucket), ErrClosed))
				return
			}
			if !strings.HasPrefix(string(key), prefix) || !yield(t.row(key, raw)) {
				return
			}
		}
	}
}

// Cache holds the decoded rows of a table, so that reading them all again decodes only those that have
// changed. It is not safe for concurrent use, and belongs to one DB.
type Cache[T any] struct {
	rows map[string]*Row[T]
}

// Refresh returns the table's rows by key, and whether they differ from those of the previous call.
// Neither the cache nor the caller may modify a result, so it can be shared.
func (c *Cache[T]) Refresh(tx *Tx, t Table[T]) (rows map[string]*Row[T], changed bool, _ error) {
	rows = make(map[string]*Row[T], len(c.rows))
	for key, raw := range tx.ascend(t.bucket, nil) {
		if key == nil {
			return nil, false, fmt.Errorf("read %s: transaction %w", describeBucket(t.bucket), ErrClosed)
		}
		s, err := decodeRecord(t.bucket, key, raw, nil)
		if err != nil {
			return nil, false, err
		}
		row := c.rows[string(key)]
		if row == nil || row.Revision != s.revision {
			decoded, err := t.row(key, raw)
			if err != nil {
				return nil, false, err
			}
			row, changed = &decoded, true
		}
		rows[row.Key] = row
	}
	changed, c.rows = changed || len(rows) != len(c.rows), rows
	return rows, changed, nil
}

// CommitID returns a number that identifies the commit that a read-only transaction sees.
func (tx *Tx) CommitID() int { return tx.bolt.ID() }

// OnCommit calls fn once a write transaction is durable, before Update returns.
func (tx *Tx) OnCommit(fn func()) { tx.bolt.OnCommit(fn) }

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
