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

	"vmctl/store/durable"
)

// PruneResult is the result of Prune.
type PruneResult struct {
	Packs   int   // number of packs removed
	Freed   int64 // bytes removed minus bytes rewritten
	Waiting int64 // bytes that could not be deleted yet, because a snapshot was written concurrently
}

// A pack is rewritten when more than 1/wasteDivisor of it is unreferenced. Small packs and small
// index files are merged once there are mergeThreshold of them.
const (
	wasteDivisor   = 4 // a quarter
	mergeThreshold = 8
	smallPackSize  = packSize / 4
	smallIndexSize = indexSize / 4
)

// Prune removes the data that no snapshot references. Writers on this and other hosts may run
// concurrently. Prune returns ErrPruneRunning if another prune is running, and ErrFilesMissing if
// Options.MaintainCatalog is set and the repository lacks files; see FindMissingData.
func (r *Repository) Prune(ctx context.Context) (PruneResult, error) { return r.prune(ctx, false) }

// FinishPrune removes what a prune has left waiting, and marks nothing else for deletion. As long as such packs exist, writers
// must check every block that they inherit.
func (r *Repository) FinishPrune(ctx context.Context) (PruneResult, error) { return r.prune(ctx, true) }

// pruneKey marks the context of a prune.
type pruneKey struct{}

func (r *Repository) prune(ctx context.Context, onlyFinishes bool) (PruneResult, error) {
	ctx = context.WithValue(ctx, pruneKey{}, true)
	p := pruner{r: r, lock: notice{Kind: noticePruneLock}, onlyFinishes: onlyFinishes}
	if err := r.putNotice(ctx, &p.lock); err != nil {
		return p.result, fmt.Errorf("prune %s: %w", r.backend, err)
	}
	err := p.prune(ctx)
	cleanup, cancel := context.WithTimeout(context.WithoutCancel(ctx), time.Minute)
	defer cancel()
	if err = errors.Join(err, r.removeNotice(cleanup, p.lock.id)); err != nil {
		return p.result, fmt.Errorf("prune %s: %w", r.backend, err)
	}
	return p.result, nil
}

type pruner struct {
	r      *Repository
	lock   notice
	result PruneResult

	onlyFinishes bool

	listed     catalog // as of the audit
	seen       survey
	table      *table // the block table at the start of the prune; later packs are left alone
	blockCount int    // number of blocks in table at the start
	packCount  int    // number of packs in table at the start
	files      map[string]bool
	need       []byte // by index in table.blocks: 1<<kind for a copy that must be kept, otherwise 0
	visited    map[string]bool

	lacksBlocks bool
	missed      map[packID]bool // absent packs that snapshots need; their index entries warn the writers

	rewritten []packID // packs that this prune created
}

func (p *pruner) prune(ctx context.Context) (err error) {
	r := p.r
	if err := p.surveyAlone(ctx); err != nil {
		return err
	}
	// Check for missing files before the stale lock files are removed. The check needs them to
	// recognize the packs that crashed writers left behind.
	if r.options.MaintainCatalog {
		p.listed, err = r.auditBeforePrune(ctx)
		if err != nil {
			return err
		}
	}
	if err := p.removeStaleLocks(ctx); err != nil {
		return err
	}
	r.mu.RLock()
	p.table, p.blockCount = r.table, len(r.table.blocks)
	p.packCount, p.files = len(r.table.packs), maps.Clone(r.table.files)
	r.mu.RUnlock()
	p.need, p.visited = make([]byte, p.blockCount), map[string]bool{}
	needed, err := p.markLive(ctx)
	if r.lacksBlocks.Store(p.lacksBlocks || err != nil && r.lacksBlocks.Load()); err != nil {
		return p.explainUnreadableTree(ctx, err)
	}
	if err := p.checkAllVisited(ctx, p.listed); err != nil {
		return err
	}
	p.noteMissed(needed)
	dead, toRewrite := p.classify()
	// Delete the unreferenced packs first, because rewriting the partly used packs may need their
	// space.
	if err := p.remove(ctx, dead); err != nil {
		return err
	}
	if err := p.repack(ctx, toRewrite); err != nil {
		return err
	}
	if r.options.MaintainCatalog {
		if err := r.mergeCatalog(ctx, p.listed, p.rewritten); err != nil {
			return err
		}
	}
	if err := p.sweep(ctx); err != nil {
		return err
	}
	return p.compactIndex(ctx)
}

// surveyAlone surveys the repository, and fails if another prune is running.
func (p *pruner) surveyAlone(ctx context.Context) (err error) {
	if p.seen, err = p.r.survey(ctx, p.lock.id); err != nil {
		return err
	}
	for _, n := range p.seen.notices {
		if n.Kind == noticePruneLock && p.r.isLive(n) {
			return fmt.Errorf("%w, since %s %s", ErrPruneRunning, n.Time.Format(time.RFC3339), n.Host)
		}
	}
	return nil
}

// removeStaleLocks removes the locks that have expired, and then surveys again. If a clock is wrong, their
// holders are alive, and a prune among them deletes the packs that it has condemned until now.
func (p *pruner) removeStaleLocks(ctx context.Context) error {
	removed := false
	for _, n := range p.seen.notices {
		if (n.Kind == noticePruneLock || n.Kind == noticeWriteLock) && !p.r.isLive(n) {
			if err := p.r.removeNotice(ctx, n.id); err != nil {
				return err
			}
			removed = true
		}
	}
	if !removed {
		return nil
	}
	return p.surveyAlone(ctx)
}

// explainUnreadableTree replaces err with ErrFilesMissing if a snapshot's hash tree is unreadable
// because a pack file is absent, as in an incompletely copied repository. The user must then finish
// copying the repository, not remove the snapshot as err suggests. The quick audit before the prune
// misses this case if the catalog file that lists the pack is absent too.
func (p *pruner) explainUnreadableTree(ctx context.Context, err error) error {
	if !p.r.options.MaintainCatalog || p.r.options.AuditsOnlyRecords || p.r.options.PrunesBelowDamage || !errors.Is(err, ErrDamaged) {
		return err
	}
	f, auditErr := p.r.FindMissingData(ctx, true)
	if auditErr != nil || len(f.Incomplete) == 0 {
		return errors.Join(err, auditErr)
	}
	return f.asError()
}

// markLive marks in p.need the blocks that snapshots reference, and returns the packs that hold
// these blocks. It skips the snapshots that an earlier call has visited, so a repeated call finds
// only the packs of new snapshots.
func (p *pruner) markLive(ctx context.Context) (packs map[int]bool, err error) {
	snapshots, err := p.r.Snapshots(ctx)
	if err != nil {
		return nil, fmt.Errorf("cannot prune while a snapshot record is unreadable; repair or remove the snapshot: %w", err)
	}
	packs = map[int]bool{}
	w := p.r.newWalker(func(h Hash, _, kind int) {
		p.r.mu.RLock()
		defer p.r.mu.RUnlock()
		best := -1
		for i := range p.table.copies(h) {
			if i < p.blockCount && p.need[i] != 0 {
				best = i
				break
			}
			if i < p.blockCount && (best < 0 || p.table.packOf(i).trusted && !p.table.packOf(best).trusted) {
				best = i
			}
		}
		if best >= 0 {
			p.need[best] |= 1 << kind
			packs[int(p.table.frames[p.table.blocks[best].frame].pack)] = true
		} else if !p.r.table.hasIntactCopy(h) {
			p.lacksBlocks = true
		}
	})
	mayReturn := 0
	isGivenUp := false
	if p.r.options.PrunesBelowDamage {
		w.onDamage = func(node Hash) {
			if !isGivenUp && !p.isOnlyInDamagedPacks(node) {
				mayReturn++
			}
		}
	}

	// The walker visits a shared node once, so the snapshots that still wait for it come first.
	var awaited, givenUp []Snapshot
	for _, s := range snapshots {
		if p.listed.incomplete[s.ID] {
			givenUp = append(givenUp, s)
		} else {
			awaited = append(awaited, s)
		}
	}
	for _, s := range slices.Concat(awaited, givenUp) {
		isGivenUp = p.listed.incomplete[s.ID]
		if p.visited[s.ID] {
			continue
		}
		p.visited[s.ID] = true
		for _, part := range s.Parts {
			if err := w.part(ctx, part); err != nil {
				return nil, fmt.Errorf("cannot determine which blocks snapshot %s references; remove it, or run a check to repair it: %w", s.ID, err)
			}
		}
	}
	if mayReturn > 0 {
		return nil, fmt.Errorf("%w: %d nodes of hash trees cannot be read; if files are missing, put them back", ErrDamaged, mayReturn)
	}
	return packs, nil
}

// checkAllVisited fails if markLive has not seen a snapshot that the audit has. A file server that restarts can show an empty directory.
func (p *pruner) checkAllVisited(ctx context.Context, audited catalog) error {
	if len(audited.added) == 0 {
		return nil
	}
	now, err := p.r.readCatalog(ctx)
	if err != nil {
		return err
	}

	var report MissingDataReport
	for id, entry := range audited.added {
		if !p.visited[id] && now.removed[id].ID == "" {
			report.Missing = append(report.Missing, entry)
		}
	}
	if report.IsClean() {
		return nil
	}
	return report.asError()
}

func (p *pruner) noteMissed(needed map[int]bool) {
	p.r.mu.RLock()
	defer p.r.mu.RUnlock()
	p.missed = map[packID]bool{}
	for i := range needed {
		if id := p.table.packs[i].id; p.seen.sizes[id] == 0 {
			p.missed[id] = true
		}
	}
}

// isOnlyInDamagedPacks is false for a block whose pack is absent or incomplete, because that file may return.
func (p *pruner) isOnlyInDamagedPacks(h Hash) (isDamaged bool) {
	p.r.mu.RLock()
	defer p.r.mu.RUnlock()
	for i := range p.table.copies(h) {
		pack := p.table.packOf(i)
		isListed := slices.ContainsFunc(p.seen.notices, func(n notice) bool { return n.Kind == noticeDamaged && slices.Contains(n.packs(), pack.id) })
		if isDamaged = isListed && p.seen.sizes[pack.id] == pack.size; !isDamaged {
			break
		}
	}
	return isDamaged
}

// classify returns the unreferenced packs and the packs to rewrite.
func (p *pruner) classify() (dead, toRewrite []int) {
	p.r.mu.RLock()
	defer p.r.mu.RUnlock()
	var small []int
	for i := range p.packCount {
		pack := p.table.packs[i]
		if _, exists := p.seen.sizes[pack.id]; !exists || p.onlyFinishes && pack.trusted {
			continue
		}
		if p.listed.keeps(pack.id) {
			continue
		}
		live, total := 0, 0
		from, end := p.table.framesOf(i)
		for f := from; f < end; f++ {
			first, last := p.table.blocksOf(f)
			for b := first; b < last; b++ {
				total += int(p.table.blocks[b].length)
				if p.need[b] != 0 {
					live += int(p.table.blocks[b].length)
				}
			}
		}
		switch {
		case live == 0:
			dead = append(dead, i)
		case !pack.trusted || (total-live)*wasteDivisor > total:
			toRewrite = append(toRewrite, i)
		case pack.size < smallPackSize:
			small = append(small, i)
		}
	}
	if len(small) >= mergeThreshold {
		toRewrite = append(toRewrite, small...)
	}
	return dead, toRewrite
}

// repack rewrites and removes packs. If the backend has no room for all the copies, it goes in batches, each of which makes
// room for the next.
func (p *pruner) repack(ctx context.Context, packs []int) error {
	const maxSkipped = 8 // packs that do not even fit alone

	size := len(packs)
	for skipped := 0; len(packs) > 0 && skipped < maxSkipped; {
		size = min(size, len(packs))
		moved, err := p.rewrite(ctx, packs[:size])
		if err != nil && !errors.Is(err, ErrFull) {
			return err
		}

		switch {
		case err == nil || len(moved) > 0:
			packs = packs[size:]
			size += 1 + size/wasteDivisor
		case size > 1:
			size = 1
		default:
			packs = packs[1:]
			skipped++
		}

		err = p.remove(ctx, moved)
		if err != nil {
			return err
		}
	}
	return nil
}

// rewrite copies the live blocks of packs into new packs, and returns the packs that are no longer
// needed.
func (p *pruner) rewrite(ctx context.Context, packs []int) (moved []int, err error) {
	if len(packs) == 0 {
		return nil, nil
	}
	packer := p.r.newPacker(ctx)
	for _, i := range packs {
		if err := p.r.refreshLockIfDue(ctx, &p.lock); err != nil {
			return nil, err
		}
		complete, err := p.copyLive(ctx, packer, i)
		if err != nil {
			return nil, errors.Join(err, p.r.discardPacks(context.WithoutCancel(ctx), packer, p.lock))
		}
		if complete {
			moved = append(moved, i)
		}
	}
	if err := packer.flush(); err != nil {
		return nil, errors.Join(err, p.r.discardPacks(context.WithoutCancel(ctx), packer, p.lock))
	}
	if len(packer.packs) > 0 {
		files, err := p.r.putIndex(ctx, packer.packs)
		if err != nil {
			return nil, err
		}
		if err := p.r.addWrittenPacks(files, packer.packs); err != nil {
			return nil, err
		}
	}
	p.result.Freed -= packer.stored
	p.rewritten = append(p.rewritten, packer.attemptedPacks()...)
	return moved, p.r.refreshLock(ctx, &p.lock)
}

// copyLive adds the still referenced blocks of a pack to packer. It reports whether it could read
// them all, from this pack or from a copy in another pack.
func (p *pruner) copyLive(ctx context.Context, packer *packer, pack int) (complete bool, err error) {
	r := p.r
	r.mu.RLock()
	blocks := p.table.indexEntry(pack)
	from, _ := p.table.framesOf(pack)
	at, _ := p.table.blocksOf(from)
	r.mu.RUnlock()
	complete = true
	bad := parseDirectory(blocks.directory, blocks.size, func(f frame, _ int64) {
		for _, b := range f.blocks {
			kind := p.need[at]
			at++
			if kind == 0 || err != nil {
				continue
			}
			data, failed := r.block(ctx, b.hash, b.length)
			if errors.Is(failed, ErrDamaged) {
				complete = false
				continue
			}
			if kind >>= 1; kind == kindData && len(f.blocks) == 1 {
				kind = kindRandomAccess
			}
			if err = failed; err == nil {
				err = packer.add(b.hash, data, int(kind))
			}
		}
	})
	return complete, errors.Join(err, bad)
}

// remove deletes packs in two steps. It first lists them in a file in work/, so that new snapshots
// do not use them. It then reads the lock files and the snapshots, in that order, and deletes the
// packs that no running writer and no snapshot can need.
//
// This order covers every writer. A writer that takes its lock later will see the list. A writer
// that has already released its lock has finished, so its snapshot is visible.
func (p *pruner) remove(ctx context.Context, packs []int) error {
	if len(packs) == 0 {
		return nil
	}
	r := p.r
	d := notice{Kind: noticeCondemned}
	for _, i := range packs {
		d.Packs = append(d.Packs, p.pack(i).id.String())
	}
	if err := r.putNotice(ctx, &d); err != nil {
		return err
	}
	writers, err := p.activeWriters(ctx)
	if err != nil {
		return err
	}
	needed, err := p.markLive(ctx)
	if err != nil {
		return err
	}
	if err := r.checkLockHeld(ctx, p.lock); err != nil { // a prune that removes the lock later sees the list
		return err
	}
	d.Packs, d.After = nil, writers
	for _, i := range packs {
		pack := p.pack(i)
		if needed[i] || !p.canDelete(pack.id, writers) {
			d.Packs = append(d.Packs, pack.id.String())
			p.result.Waiting += pack.size
			continue
		}
		if err := r.backend.Remove(ctx, pack.id.file()); err != nil {
			return err
		}
		delete(p.seen.sizes, pack.id)
		p.result.Packs++
		p.result.Freed += pack.size
	}
	if len(d.Packs) > 0 {
		return r.putNotice(ctx, &d)
	}
	return r.removeNotice(ctx, d.id)
}

// pack reads a row of the table, which a writer in this process may be changing.
func (p *pruner) pack(i int) packState {
	p.r.mu.RLock()
	defer p.r.mu.RUnlock()
	return p.table.packs[i]
}

// activeWriters returns the lock IDs of the running snapshot writers. It ignores the age of a lock,
// which depends on the hosts' clocks: stale locks were removed at the start of the prune, so any
// remaining lock is recent.
func (p *pruner) activeWriters(ctx context.Context) (ids []string, err error) {
	notices, err := p.r.notices(ctx)
	if err == nil && !slices.ContainsFunc(notices, func(n notice) bool { return n.id == p.lock.id }) {
		incomplete := fmt.Errorf("%w: it does not list all of its files", ErrUnreachable)
		return nil, cmp.Or(p.r.checkLockHeld(ctx, p.lock), incomplete)
	}
	for _, n := range notices {
		if n.Kind == noticeWriteLock && p.r.mayBeHeld(n) {
			ids = append(ids, n.id)
		}
	}
	return ids, err
}

// canDelete reports whether none of these writers can be using a pack that is marked for deletion.
// That is so if there are no writers, or if all of them started after an earlier prune marked the
// pack.
func (p *pruner) canDelete(id packID, writers []string) bool {
	if len(writers) == 0 {
		return true
	}
	for _, n := range p.seen.notices {
		if n.Kind == noticeCondemned && len(n.After) > 0 && slices.Contains(n.packs(), id) &&
			!slices.ContainsFunc(writers, func(w string) bool { return slices.Contains(n.After, w) }) {
			return true
		}
	}
	return false
}

// sweep removes obsolete files from work/, and unfinished temporary files. The obsolete files
// include the lists of packs that earlier prunes marked for deletion, because this prune has
// written its own list of the packs that still await deletion.
func (p *pruner) sweep(ctx context.Context) error {
	r := p.r
	exists := func(id packID) bool { _, exists := p.seen.sizes[id]; return exists }
	for _, n := range p.seen.notices {
		if n.Kind == noticeCondemned || n.Kind == noticeDamaged && !slices.ContainsFunc(n.packs(), exists) {
			if err := r.removeNotice(ctx, n.id); err != nil {
				return err
			}
		}
	}
	// Remove temporary files only if no writer is active. A writer that starts after this check
	// cannot own a file that was listed at the start of the prune.
	if writers, err := p.activeWriters(ctx); err != nil || len(writers) > 0 {
		return err
	}
	for _, name := range p.seen.stray {
		if strings.HasSuffix(name, durable.TemporarySuffix) {
			if err := r.backend.Remove(ctx, name); err != nil {
				return err
			}
		}
	}
	return r.ensureReserve(ctx)
}

// compactIndex rewrites the index files that list deleted packs, and merges small index files.
func (p *pruner) compactIndex(ctx context.Context) error {
	r := p.r
	type content struct {
		size int64
		gone bool
	}
	files := map[string]*content{}
	for name := range p.files {
		files[name] = &content{}
	}
	exists := func(pack packState) bool { _, exists := p.seen.sizes[pack.id]; return exists || p.missed[pack.id] }
	r.mu.RLock()
	small := 0
	for i, pack := range p.table.packs[:p.packCount] {
		if f := files[pack.file]; f != nil {
			from, end := p.table.framesOf(i)
			first, _ := p.table.blocksOf(from)
			_, last := p.table.blocksOf(end - 1)
			f.size += int64(last-first) * (hashSize + 3)
			f.gone = f.gone || !exists(pack)
		}
	}
	for _, f := range files {
		if f.size < smallIndexSize {
			small++
		}
	}
	var packs []indexEntry
	for i, pack := range p.table.packs[:p.packCount] {
		f := files[pack.file]
		if exists(pack) && (f == nil || f.gone || f.size < smallIndexSize && small >= mergeThreshold) {
			packs = append(packs, p.table.indexEntry(i))
		}
	}
	r.mu.RUnlock()
	if len(packs) > 0 {
		if _, err := r.putIndex(ctx, packs); err != nil {
			if errors.Is(err, ErrFull) {
				return nil // the old index files stay, and their entries for deleted packs are ignored
			}
			return err
		}
	}
	for name, f := range files {
		if f.gone || f.size == 0 || f.size < smallIndexSize && small >= mergeThreshold {
			if err := r.backend.Remove(ctx, name); err != nil {
				return err
			}
		}
	}
	return nil
}
