package store

import (
	"errors"
	"fmt"
	"iter"
	"strings"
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
