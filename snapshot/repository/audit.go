package repository

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"
)

// MissingDataReport is the result of FindMissingData: the evidence that a repository lacks files,
// for example because copying it was interrupted.
type MissingDataReport struct {
	// Missing lists the snapshots that the catalog knows but whose record files are gone, although
	// no removal was recorded.
	Missing []CatalogEntry
	// Incomplete lists the snapshots that need absent or truncated packs.
	Incomplete []CatalogEntry
	// Orphaned is the size of the blocks that belong to no existing or removed snapshot. Only packs
	// that the catalog does not list are examined. Either the blocks' snapshot record is missing,
	// or a vmctl version without a catalog removed the snapshot.
	Orphaned int64
	// Residue reports that the orphaned blocks may be normal leftovers: no pack has a larger unused
	// share than Prune tolerates.
	Residue bool
	// Audited is when an audit last added all packs to the catalog, or zero if that never happened.
	Audited time.Time

	unlisted []CatalogEntry // snapshots that the catalog lacks
	packs    []packID       // examined packs that the catalog does not list
}

// IsClean reports whether nothing is missing.
func (f MissingDataReport) IsClean() bool {
	return len(f.Missing)+len(f.Incomplete) == 0 && f.Orphaned == 0
}

// asError describes the findings as an ErrMissing.
func (f MissingDataReport) asError() error {
	var ids []string
	for _, e := range slices.Concat(f.Missing, f.Incomplete) {
		ids = append(ids, e.ID)
	}
	return fmt.Errorf("%w: snapshots [%s], and %d bytes without a record", ErrMissing, strings.Join(ids, " "), f.Orphaned)
}

// MissingSnapshots returns the snapshots that the catalog knows but whose record files are gone
// without a recorded removal, oldest first. It also returns the time of the last audit. It reads no
// packs.
func (r *Repository) MissingSnapshots(ctx context.Context) (missing []CatalogEntry, lastAudit time.Time, err error) {
	v, err := r.inventory(ctx)
	return v.missing, v.audited, err
}

// inventory is the result of comparing the snapshot record files with the catalog.
type inventory struct {
	catalog
	snapshots []Snapshot
	present   map[string]bool
	missing   []CatalogEntry
}

// inventory compares the snapshot record files with the catalog. It reads the catalog both before
// and after the records, so that concurrent changes do not look like a loss. This works because a
// record is written before the catalog lists it, and its removal is added to the catalog before the
// record is deleted.
func (r *Repository) inventory(ctx context.Context) (v inventory, err error) {
	before, err := r.readCatalog(ctx)
	if err != nil {
		return v, err
	}
	if v.snapshots, v.present, err = r.readRecords(ctx); err != nil {
		return v, err
	}
	if v.catalog, err = r.readCatalog(ctx); err != nil {
		return v, err
	}
	for id, e := range before.added {
		if !v.present[id] && v.added[id].ID != "" && v.removed[id].ID == "" {
			v.missing = append(v.missing, e)
		}
	}
	slices.SortFunc(v.missing, func(x, y CatalogEntry) int { return cmp.Or(x.Time.Compare(y.Time), cmp.Compare(x.ID, y.ID)) })
	return v, nil
}

// FindMissingData looks for missing snapshot records and packs, using only the repository's own
// metadata. It changes nothing. Unless the flag is set, it reads the snapshots' hash trees only if
// the catalog, the index and the files disagree.
func (r *Repository) FindMissingData(ctx context.Context, alwaysReadTrees bool) (MissingDataReport, error) {
	for attempt := 1; ; attempt++ {
		f, sizes, err := r.audit(ctx, alwaysReadTrees)
		if err != nil {
			return f, fmt.Errorf("audit %s: %w", r.backend, err)
		}
		if len(f.Incomplete) == 0 && f.Orphaned == 0 || attempt == maxUnlockedAttempts {
			return f, nil
		}
		// Retry if the packs have changed: a prune on another host may have moved blocks.
		if now, _, err := r.listPacks(ctx); err != nil || maps.Equal(now, sizes) {
			return f, err
		}
	}
}

// AcknowledgeMissingData records the losses that an audit found as deliberate: the missing and
// incomplete snapshots are not reported again, and Prune may free the orphaned blocks. It also adds
// unlisted snapshots and packs to the catalog, so it is useful even if nothing is missing.
func (r *Repository) AcknowledgeMissingData(ctx context.Context, f MissingDataReport) error {
	if f.IsClean() && len(f.unlisted)+len(f.packs) == 0 {
		return nil
	}
	next := catalogFile{Added: f.unlisted, Removed: markLost(f.Missing), Packs: packNames(f.packs), Audited: r.now().UTC()}
	for _, e := range f.Incomplete {
		next.Incomplete = append(next.Incomplete, e.ID)
	}
	return r.putCatalogFile(ctx, next)
}

// ForgetMissingSnapshots marks snapshots whose records are missing as lost, so that audits stop
// reporting them. It accepts no other audit finding.
func (r *Repository) ForgetMissingSnapshots(ctx context.Context, missing ...CatalogEntry) error {
	return r.putCatalogFile(ctx, catalogFile{Removed: markLost(missing)})
}

func markLost(missing []CatalogEntry) []CatalogEntry {
	missing = slices.Clone(missing)
	for i := range missing {
		missing[i].Lost = true
	}
	return missing
}

// audit runs one attempt of FindMissingData. It holds no repository lock, so it must not call
// survey, which changes the set of packs that this process's writers rely on.
func (r *Repository) audit(ctx context.Context, thorough bool) (f MissingDataReport, sizes map[packID]int64, err error) {
	_, earlier, err := r.readRecords(ctx) // check only these for missing packs: later snapshots may use packs not listed below
	if err != nil {
		return f, nil, err
	}
	if err := r.loadIndex(ctx); err != nil {
		return f, nil, err
	}
	if sizes, _, err = r.listPacks(ctx); err != nil {
		return f, nil, err
	}
	notices, err := r.notices(ctx) // read the locks before the catalog: a writer lists its packs there before it unlocks
	if err != nil {
		return f, nil, err
	}
	v, err := r.inventory(ctx)
	if err != nil {
		return f, nil, err
	}
	f = MissingDataReport{Missing: v.missing, Audited: v.audited, unlisted: r.unlisted(v.catalog, v.snapshots)}
	r.mu.RLock()
	a := auditor{r: r, table: r.table, sizes: sizes, inventory: v, notices: notices}
	r.mu.RUnlock()
	a.busy = slices.ContainsFunc(notices, func(n notice) bool { return n.Kind == noticeWriteLock && r.isLive(n) })
	if !a.busy {
		if err := r.adopt(ctx, a.table, sizes, false); err != nil {
			return f, nil, err
		}
	}
	unaccounted, agree := a.compare()
	if agree && len(unaccounted)+len(f.unlisted) == 0 && !thorough {
		return f, sizes, nil
	}
	known, err := a.walk(ctx, earlier, &f)
	if err == nil && known {
		a.countOrphans(unaccounted, &f)
	}
	return f, sizes, err
}

type auditor struct {
	inventory
	r       *Repository
	table   *table
	sizes   map[packID]int64
	notices []notice
	busy    bool   // a writer is active, and probably owns the unindexed packs
	used    []bool // per block: an existing or removed snapshot references it
}

// compare returns the packs that the catalog does not list, and whether all listed packs are
// present with the right size.
func (a *auditor) compare() (unaccounted []int, agree bool) {
	a.r.mu.RLock()
	defer a.r.mu.RUnlock()
	a.used = make([]bool, len(a.table.blocks))
	for i, p := range a.table.packs {
		_, present := a.sizes[p.id]
		if !a.packs[p.id] && (p.file != "" || present && !a.busy) {
			unaccounted = append(unaccounted, i)
		}
	}
	for id := range a.packs {
		if i, known := a.table.byID[id]; !known || a.sizes[id] != a.table.packs[i].size {
			return unaccounted, false
		}
	}
	return unaccounted, true
}

// markUsed marks every copy of a block as used and reports whether at least one copy is present.
func (a *auditor) markUsed(h Hash) (present bool) {
	a.r.mu.RLock()
	defer a.r.mu.RUnlock()
	for i := range a.table.copies(h) {
		if i < len(a.used) {
			a.used[i] = true
		}
		p := a.table.packOf(i)
		present = present || a.sizes[p.id] == p.size
	}
	return present
}

// walk marks the blocks of existing, missing and removed snapshots as used. It adds to f.Incomplete
// each snapshot that lacks blocks and whose ID is in earlier. It reports whether the blocks of all
// existing snapshots could be determined.
func (a *auditor) walk(ctx context.Context, earlier map[string]bool, f *MissingDataReport) (known bool, err error) {
	known = len(a.present) == len(a.snapshots)
	blocksAbsent := false
	w := a.r.newWalker(func(h Hash, _, _ int) { blocksAbsent = !a.markUsed(h) || blocksAbsent })
	visit := func(parts []SnapshotPart) (readable bool, err error) {
		readable = true
		for _, p := range parts {
			if err := w.part(ctx, p); errors.Is(err, ErrDamaged) {
				readable = false
			} else if err != nil {
				return false, err
			}
		}
		return readable, nil
	}
	for _, s := range a.snapshots {
		readable, err := visit(s.Parts)
		if err != nil {
			return false, err
		}
		known = known && readable
		if blocksAbsent && earlier[s.ID] && !a.incomplete[s.ID] {
			f.Incomplete = append(f.Incomplete, a.r.entryOf(s))
		}
		if blocksAbsent { // visit all tree nodes again: the next snapshot may share those above the absent blocks
			blocksAbsent = false
			clear(w.visited)
		}
	}
	for _, entries := range []map[string]CatalogEntry{a.added, a.removed} {
		for id, e := range entries {
			if a.present[id] {
				continue
			}
			if _, err := visit(e.Parts); err != nil {
				return false, err
			}
		}
	}
	return known, nil
}

// countOrphans adds up the unused blocks in these packs. It skips the packs that a prune is about
// to delete, and those whose writer still has a lock file.
func (a *auditor) countOrphans(packs []int, f *MissingDataReport) {
	condemned, writers := map[packID]bool{}, map[string]bool{}
	for _, n := range a.notices {
		writers[writerOf(n.id)] = n.Kind == noticeWriteLock
		for _, id := range n.packs() {
			condemned[id] = condemned[id] || n.Kind == noticeCondemned
		}
	}
	a.r.mu.RLock()
	defer a.r.mu.RUnlock()
	f.Residue = true
	for _, i := range packs {
		id := a.table.packs[i].id
		if f.packs = append(f.packs, id); condemned[id] || writers[writerOf(id.String())] {
			continue
		}
		from, end := a.table.framesOf(i)
		var unused, total int64
		for frame := from; frame < end; frame++ {
			first, last := a.table.blocksOf(frame)
			for b := first; b < last; b++ {
				length := int64(a.table.blocks[b].length)
				if total += length; !a.used[b] {
					unused += length
				}
			}
		}
		f.Orphaned += unused
		f.Residue = f.Residue && unused*wasteDivisor <= total
	}
	f.Residue = f.Residue && f.Orphaned > 0
}

// writerOf returns the second half of an ID, which is the same for a writer's lock and for all its
// packs. An audit uses it to tell the packs of a crashed writer from those of a missing snapshot.
func writerOf(id string) string { return id[len(id)/2:] }

// auditBeforePrune returns ErrMissing if the repository lacks files. Otherwise it returns the
// catalog for the prune to merge.
func (r *Repository) auditBeforePrune(ctx context.Context) (catalog, error) {
	f, err := r.FindMissingData(ctx, false)
	if err != nil {
		return catalog{}, err
	}
	if !f.IsClean() {
		return catalog{}, f.asError()
	}
	if err := r.AcknowledgeMissingData(ctx, f); err != nil {
		return catalog{}, err
	}
	return r.readCatalog(ctx)
}
