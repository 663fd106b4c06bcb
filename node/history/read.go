package history

import (
	"context"
	"fmt"
	"sort"
	"time"

	"vmctl/store"
)

// These limit what one transaction reads, and one page holds.
const (
	pageEntries = 2000
	pageBytes   = 1 << 20
)

// readPage calls each for some of the records after a position, and returns the last position that it has passed. It skips
// damaged records, whose absence a report notices.
func (a *Archive) readPage(after uint64, each func(position uint64, e Entry)) (last uint64, _ error) {
	last = after
	err := a.db.View(func(tx *store.Tx) error {
		var count, size int64
		for stored, err := range entryLog.Forward(tx, after) {
			last = max(last, stored.Seq)
			if err != nil {
				continue
			}

			each(stored.Seq, stored.Value.Entry)
			count++
			size += stored.Value.Entry.bytes()
			if count == pageEntries || size >= pageBytes {
				break
			}
		}
		return nil
	})
	if err != nil {
		return last, fmt.Errorf("read the site's history: %w", err)
	}
	return last, nil
}

// scan calls each for the records after a position. No transaction is open meanwhile, so each may be slow.
func (a *Archive) scan(ctx context.Context, after uint64, each func(position uint64, e Entry) error) error {
	var page []store.Entry[Entry]
	for ctx.Err() == nil {
		page = page[:0]
		last, err := a.readPage(after, func(position uint64, e Entry) { page = append(page, store.Entry[Entry]{Seq: position, Value: e}) })
		if err != nil || last == after {
			return err
		}
		after = last

		for _, stored := range page {
			err := each(stored.Seq, stored.Value)
			if err != nil {
				return err
			}
		}
	}
	return context.Cause(ctx)
}

// ReadSince calls each for the entries since a time, in the order of their arrival, until it fails.
func (a *Archive) ReadSince(ctx context.Context, since time.Time, each func(Entry) error) error {
	var older int
	err := a.db.View(func(tx *store.Tx) error {
		older = sort.Search(int(a.current().Last), func(position int) bool {
			for stored, err := range entryLog.Forward(tx, uint64(position)) {
				return err != nil || stored.Value.Newest >= since.Unix()
			}
			return true
		})
		return nil
	})
	if err != nil {
		return fmt.Errorf("read the site's history: %w", err)
	}

	return a.scan(ctx, uint64(older), func(_ uint64, e Entry) error {
		if e.time() < since.Unix() {
			return nil
		}
		return each(e)
	})
}

// Page is a part of one host's log for another host.
type Page struct {
	Entries []Entry `msgpack:"entries,omitempty"`
	Next    Cursor  `msgpack:"next"`
	IsLast  bool    `msgpack:"last,omitempty"`
}

// PageFor returns the entries after a cursor that a host lacks, which has these serials.
func (a *Archive) PageFor(after Cursor, have map[string]uint64) (Page, error) {
	h := a.current()
	if after.Log != h.ID+h.Stream || after.Position > h.Last {
		after = Cursor{Log: h.ID + h.Stream}
	}
	page := Page{Next: after, IsLast: true}
	if after.Position == h.Last {
		return page, nil
	}

	last, err := a.readPage(after.Position, func(position uint64, e Entry) {
		isForeign := position <= h.Foreign && e.writer() != h.Writer[0]
		if e.Serial > have[e.Stream] && !isForeign {
			page.Entries = append(page.Entries, e)
		}
	})
	if last == after.Position { // the rest has been pruned
		last = h.Last
	}
	page.Next.Position, page.IsLast = last, last >= h.Last
	return page, err
}
