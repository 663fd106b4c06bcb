package repository

import (
	"context"
	"slices"
)

// survey lists the packs and coordination files that a writer or prune found in the backend after
// taking its lock.
type survey struct {
	sizes        map[packID]int64
	stray        []string     // files with unexpected names
	notices      []notice     // all notices except the caller's own lock
	adopted      []indexEntry // packs that were in no index
	hasUntrusted bool         // some indexed packs cannot be relied on
}

// survey determines which packs a writer may rely on, and records the result in the in-memory block
// table. The lock with the ID ownLock must already exist in the backend.
func (r *Repository) survey(ctx context.Context, ownLock string) (s survey, err error) {
	if s.notices, err = r.notices(ctx); err != nil {
		return s, err
	}
	s.notices = slices.DeleteFunc(s.notices, func(n notice) bool { return n.id == ownLock })
	if err = r.loadIndex(ctx); err != nil {
		return s, err
	}
	if s.sizes, s.stray, err = r.listPacks(ctx); err != nil {
		return s, err
	}
	directories := []string{indexDir, snapshotsDir}
	if r.options.Catalog {
		directories = append(directories, catalogDir)
	}
	for _, directory := range directories {
		if err := r.backend.List(ctx, directory, func(name string, _ int64) error {
			if !isValidID(name[len(directory):]) {
				s.stray = append(s.stray, name)
			}
			return nil
		}); err != nil {
			return s, err
		}
	}
	r.mu.RLock()
	t := r.table
	r.mu.RUnlock()
	condemned, damaged := map[packID]bool{}, map[packID]bool{}
	busy := false
	for _, n := range s.notices {
		busy = busy || (n.Kind == noticeWriteLock || n.Kind == noticePruneLock) && r.isLive(n)
		for _, id := range n.packs() {
			condemned[id] = true
			damaged[id] = damaged[id] || n.Kind == noticeDamaged
		}
	}
	if !busy { // an active writer or prune may still remove its unindexed packs
		if err = r.adopt(ctx, t, s.sizes, true); err != nil {
			return s, err
		}
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	for i := range t.packs {
		p := &t.packs[i]
		size, exists := s.sizes[p.id]
		p.intact = exists && size == p.size && !damaged[p.id]
		p.trusted = p.intact && !condemned[p.id] && (p.file != "" || !busy)
		s.hasUntrusted = s.hasUntrusted || !p.trusted
		if exists && p.file == "" && !busy { // includes unindexed packs that an earlier survey found
			s.adopted = append(s.adopted, t.indexEntry(i))
		}
	}
	return s, nil
}

// packs returns the packs that the notice lists as damaged or about to be deleted.
func (n notice) packs() (ids []packID) {
	for _, name := range n.Packs {
		if id, ok := parsePack(packsDir + name[:min(1, len(name))] + "/" + name); ok {
			ids = append(ids, id)
		}
	}
	return ids
}
