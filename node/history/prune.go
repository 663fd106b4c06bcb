package history

import (
	"context"
	"slices"
	"sort"
	"time"

	"vmctl/node/availability"
)

const (
	// DefaultMaxAge covers a year, and the time to report on it.
	DefaultMaxAge = 400 * 24 * time.Hour
	// MaxBytes limits the entries of an archive.
	MaxBytes = 256 << 20

	secondsPerDay = 24 * 60 * 60
)

// Limits say which entries stay.
type Limits struct {
	Age   time.Duration
	Bytes int64
}

// NeedsPruning reports whether a day has passed since Prune, or the archive is too large.
func (a *Archive) NeedsPruning(limits Limits) bool {
	h := a.current()
	now := h.now()
	return h.Bytes > limits.Bytes || now-h.Pruned >= secondsPerDay || now < h.Pruned
}

// now returns the time by which entries age. Either clock may be ahead, because Clock starts at whatever the host's has shown.
func (h head) now() int64 { return min(h.Clock, time.Now().Unix()) }

// cell holds the entries of one topic on one day.
type cell struct {
	topic string
	day   int64
}

func cellOf(e Entry) cell { return cell{e.topic(), e.time() / secondsPerDay} }

// item is what pruning needs of an entry.
type item struct {
	position uint64
	bytes    int64
	// isFinal marks the last change of a guest in its watch and cell. Without it, an earlier state would seem to last.
	isFinal bool
}

// Prune removes the entries that are too old. If the rest is too large, it thins the fullest cells, and returns how many entries
// that has cost. Only one Prune may run at a time.
func (a *Archive) Prune(ctx context.Context, limits Limits) (thinned int, _ error) {
	before := a.current()
	cells, obsolete, err := a.survey(ctx, before.Last, before.now()-int64(limits.Age.Seconds()))
	if err != nil {
		return 0, err
	}

	var excess []item
	if bytesUpTo(cells, limits.Bytes+1) > limits.Bytes {
		excess = thin(cells, limits.Bytes*7/8) // leaves room, so that the next entry does not cause another scan
	}

	for batch := range slices.Chunk(slices.Concat(obsolete, excess), 10*pageEntries) {
		err := a.update(func(w *writer) error { return w.remove(batch) })
		if err != nil {
			return 0, err
		}
	}

	return len(excess), a.update(func(w *writer) error {
		// Count anew, because a damaged entry is never removed.
		w.Bytes += bytesUpTo(cells, before.Bytes) + sum(obsolete) - before.Bytes
		w.Pruned = w.now()
		return nil
	})
}

func (w *writer) remove(items []item) error {
	for _, it := range items {
		err := entryLog.Remove(w.tx, it.position)
		if err != nil {
			return err
		}
		w.Bytes -= it.bytes
	}
	return nil
}

// survey sorts the entries up to a position into cells, apart from those that have expired or that a later one replaces.
func (a *Archive) survey(ctx context.Context, last uint64, horizon int64) (cells map[cell][]item, obsolete []item, _ error) {
	type watchEntry struct {
		item
		Entry
	}
	type run struct {
		cell
		watch uint64
	}
	cells = map[cell][]item{}
	longest := map[uint64]watchEntry{}
	finals := map[run]int{}

	err := a.scan(ctx, 0, func(position uint64, e Entry) error {
		it, c := item{position: position, bytes: e.bytes()}, cellOf(e)
		switch {
		case position > last:
		case isExpired(e, horizon):
			obsolete = append(obsolete, it)
		case e.Watch != nil:
			known, isKnown := longest[e.Watch.ID]
			if isKnown && !e.Watch.Extends(*known.Watch) {
				obsolete = append(obsolete, it)
				return nil
			}
			if isKnown {
				obsolete = append(obsolete, known.item)
			}
			longest[e.Watch.ID] = watchEntry{it, e}
		default:
			if e.Change != nil {
				finals[run{c, e.Change.Watch}] = len(cells[c])
			}
			cells[c] = append(cells[c], it)
		}
		return nil
	})

	for r, index := range finals {
		cells[r.cell][index].isFinal = true
	}
	for _, w := range longest {
		cells[cellOf(w.Entry)] = append(cells[cellOf(w.Entry)], w.item)
	}
	return cells, obsolete, err
}

// isExpired keeps the facts that a report about the oldest day needs, and what only a wrong clock has made old.
func isExpired(e Entry, horizon int64) bool {
	if e.Event == nil {
		horizon -= int64(availability.Lookback.Seconds())
	}
	if e.NotBefore >= horizon && e.NotBefore <= time.Now().Unix() {
		return false
	}
	return e.time() < horizon
}

func sum(items []item) (bytes int64) {
	for _, it := range items {
		bytes += it.bytes
	}
	return bytes
}

// bytesUpTo returns the size of all cells if none is larger than level.
func bytesUpTo(cells map[cell][]item, level int64) (bytes int64) {
	for _, items := range cells {
		bytes += min(sum(items), level)
	}
	return bytes
}

// thin returns the entries that must go to cut all cells to the highest level at which they fit. A cell keeps its first entries.
func thin(cells map[cell][]item, room int64) (excess []item) {
	level := int64(sort.Search(int(room), func(level int) bool { return bytesUpTo(cells, int64(level)+1) > room }))

	for _, items := range cells {
		excess = append(excess, beyond(items, level)...)
	}
	return excess
}

// beyond gives up a final change only with all others of its cell.
func beyond(items []item, level int64) (excess []item) {
	for _, it := range items {
		if it.isFinal {
			level -= it.bytes
		}
	}
	if level < 0 {
		return items
	}

	for _, it := range items {
		if it.isFinal {
			continue
		}
		level -= it.bytes
		if level < 0 {
			excess = append(excess, it)
		}
	}
	return excess
}
