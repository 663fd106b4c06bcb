package store

import "fmt"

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
