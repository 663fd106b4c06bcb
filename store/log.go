package store

import (
	"encoding/binary"
	"fmt"
	"iter"
)

// Log is a named append-only sequence of records of type T, numbered from 1. Sequence numbers are
// never reused, even after Trim. A Log is a stateless handle.
type Log[T any] struct {
	bucket []byte
}

// Entry is one record of a log.
type Entry[T any] struct {
	Seq   uint64
	Value T
}

// NewLog returns a handle for the named log. Handles with the same name refer to the same log.
func NewLog[T any](name string) Log[T] {
	return Log[T]{bucket: []byte(logPrefix + name)}
}

// Append adds a record and returns its sequence number.
func (l Log[T]) Append(tx *Tx, value T) (sequence uint64, _ error) {
	b, err := tx.write(l.bucket)
	if err != nil {
		return 0, err
	}
	seq, err := b.NextSequence()
	if err != nil {
		return 0, fmt.Errorf("append to %s: %w", describeBucket(l.bucket), err)
	}
	key := seqKey(seq)
	b.FillPercent = 1 // append-only, so pages can be filled completely
	record, err := encodeRecord(l.bucket, key, stamp{revision: seq}, value)
	if err != nil {
		return 0, err
	}
	if err := b.Put(key, record); err != nil {
		return 0, fmt.Errorf("append to %s: %w", describeBucket(l.bucket), err)
	}
	return seq, nil
}

// EntriesAfter returns up to limit entries after seq, oldest first, or all of them if limit <= 0.
// If the first entry is beyond seq+1, the entries in between were trimmed or removed.
func (l Log[T]) EntriesAfter(tx *Tx, seq uint64, limit int) ([]Entry[T], error) {
	var entries []Entry[T]
	if seq+1 == 0 {
		return nil, nil
	}
	for e, err := range l.Forward(tx, seq) {
		if err != nil {
			return nil, err
		}
		entries = append(entries, e)
		if len(entries) == limit {
			break
		}
	}
	return entries, nil
}

// Last returns the newest entry, or ErrNotFound if the log is empty.
func (l Log[T]) Last(tx *Tx) (Entry[T], error) {
	for e, err := range l.Backward(tx) {
		return e, err
	}
	return Entry[T]{}, fmt.Errorf("%s is empty: %w", describeBucket(l.bucket), ErrNotFound)
}

// Forward yields the entries after seq, oldest first. A damaged entry is yielded with its sequence number and an error.
func (l Log[T]) Forward(tx *Tx, seq uint64) iter.Seq2[Entry[T], error] {
	return func(yield func(Entry[T], error) bool) {
		for key, raw := range tx.ascend(l.bucket, seqKey(seq+1)) {
			if !yield(l.entry(key, raw)) {
				return
			}
		}
	}
}

// Backward yields the entries newest first, for example to find the start of a time range. A
// damaged entry is yielded with its sequence number and an error.
func (l Log[T]) Backward(tx *Tx) iter.Seq2[Entry[T], error] {
	return func(yield func(Entry[T], error) bool) {
		for key, raw := range tx.descend(l.bucket) {
			if !yield(l.entry(key, raw)) {
				return
			}
		}
	}
}

// Trim removes the oldest entries until at most the given number remain, and returns the number
// removed.
func (l Log[T]) Trim(tx *Tx, keepNewest int) (removed int, _ error) {
	b, err := tx.write(l.bucket)
	if err != nil {
		return 0, err
	}
	count := 0 // count the entries, because Remove leaves gaps in the sequence numbers
	cursor := b.Cursor()
	for key, _ := cursor.First(); key != nil; key, _ = cursor.Next() {
		count++
	}
	var old [][]byte
	for key := range tx.ascend(l.bucket, nil) {
		if count-len(old) <= keepNewest {
			break
		}
		old = append(old, key)
	}
	for _, key := range old {
		if err := b.Delete(key); err != nil {
			return 0, fmt.Errorf("trim %s: %w", describeBucket(l.bucket), err)
		}
	}
	return len(old), nil
}

// Rewrite lets change modify the entry with the given sequence number, which must exist. It is for migrations.
func (l Log[T]) Rewrite(tx *Tx, seq uint64, change func(*T) error) error {
	b, err := tx.write(l.bucket)
	if err != nil {
		return err
	}
	key := seqKey(seq)
	e, err := l.entry(key, b.Get(key))
	if err != nil {
		return err
	}

	err = change(&e.Value)
	if err != nil {
		return err
	}
	record, err := encodeRecord(l.bucket, key, stamp{revision: seq}, e.Value)
	if err != nil {
		return err
	}
	return b.Put(key, record)
}

// Remove deletes the entry with the given sequence number, if it exists.
func (l Log[T]) Remove(tx *Tx, seq uint64) error {
	b, err := tx.write(l.bucket)
	if err != nil {
		return err
	}
	if err := b.Delete(seqKey(seq)); err != nil {
		return fmt.Errorf("remove from %s: %w", describeBucket(l.bucket), err)
	}
	return nil
}

func (l Log[T]) entry(key, raw []byte) (Entry[T], error) {
	if key == nil {
		return Entry[T]{}, fmt.Errorf("read %s: transaction %w", describeBucket(l.bucket), ErrClosed)
	}
	if len(key) != 8 {
		return Entry[T]{}, fmt.Errorf("%w: %s has a key of %d bytes", ErrCorrupt, describeBucket(l.bucket), len(key))
	}
	e := Entry[T]{Seq: seqOf(key)}
	if _, err := decodeRecord(l.bucket, key, raw, &e.Value); err != nil {
		return Entry[T]{Seq: e.Seq}, err
	}
	return e, nil
}

// seqOf returns the sequence number in a log key, or 0 if the key is malformed.
func seqOf(key []byte) uint64 {
	if len(key) != 8 {
		return 0
	}
	return binary.BigEndian.Uint64(key)
}

func seqKey(seq uint64) []byte { return binary.BigEndian.AppendUint64(nil, seq) }
