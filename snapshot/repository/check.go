package repository

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"slices"
	"sync"
	"syscall"
)

// CheckResult is the result of Check.
type CheckResult struct {
	Snapshots int
	Packs     int
	Bytes     int64 // bytes read to verify the packs
	Damaged   int   // referenced blocks in a damaged or missing pack
	Healed    int   // damaged blocks that have a good copy again
	// Broken has an entry for each part of a snapshot, such as a disk, that cannot be read
	// completely. The entry is the snapshot's ID followed by the part's name. Broken also holds the
	// errors of unreadable snapshot metadata files. The guest's next snapshot may repair a broken
	// part by storing the same blocks again.
	Broken []string
	// ReadOnly reports that the backend is not writable, so nothing was repaired.
	ReadOnly bool
}

// Check verifies that all blocks of every snapshot are present. If readData is set, it also reads
// every pack and verifies the hashes. Damaged blocks are repaired from another copy in this
// repository, in the other given repositories or from Options.FindSpare, and no new snapshot will reference a damaged pack.
// A backend that is read-only, or too full for a lock, is checked without repairs.
func (r *Repository) Check(ctx context.Context, readData bool, repairSources ...*Repository) (CheckResult, error) {
	w := r.newWriter(ctx, nil)
	err := r.putNotice(ctx, &w.lock)
	if errors.Is(err, syscall.EROFS) || errors.Is(err, fs.ErrPermission) || errors.Is(err, ErrFull) {
		return r.checkReadOnly(ctx, readData)
	}
	if err != nil {
		return CheckResult{}, fmt.Errorf("check %s: %w", r.backend, err)
	}
	c := checker{r: r, w: w, packer: w.packer, others: repairSources, bad: map[Hash]bool{}, lost: map[Hash]BlockRef{}, healed: map[Hash]bool{}}
	if err := errors.Join(c.check(ctx, readData), r.repairHeader(ctx), w.Abort()); err != nil {
		return c.result, fmt.Errorf("check %s: %w", r.backend, err)
	}
	return c.result, nil
}

// CheckPresent fails with ErrDamaged if a snapshot needs a pack that is absent or known to be damaged. It reads the hash trees only
// if the repository has such a pack, and never any data.
func (r *Repository) CheckPresent(ctx context.Context, s Snapshot) (err error) {
	w, err := r.BeginSnapshot(ctx, nil)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, w.Abort()) }()
	lost := 0
	walker := r.newWalker(func(h Hash, _, _ int) {
		r.mu.RLock()
		defer r.mu.RUnlock()
		if !r.table.hasIntactCopy(h) {
			lost++
		}
	})
	for i := 0; w.distrustParent && err == nil && i < len(s.Parts); i++ {
		err = walker.part(ctx, s.Parts[i])
	}
	if err == nil && lost > 0 {
		err = fmt.Errorf("%w: %d blocks are lost", ErrDamaged, lost)
	}
	return err
}

// maxUnlockedAttempts limits how often a read-only check or an audit is attempted. Neither writes a
// lock file, so a prune on another host may change the packs meanwhile, and the check or audit must
// then start over.
const maxUnlockedAttempts = 3

// checkReadOnly runs Check on a backend that cannot be written to. Without a lock file, nothing
// keeps a concurrent prune from removing packs, which would look like damage. The check therefore
// starts over if it found damage and packs have disappeared meanwhile.
func (r *Repository) checkReadOnly(ctx context.Context, readData bool) (found CheckResult, err error) {
	for range maxUnlockedAttempts {
		c := checker{r: r, bad: map[Hash]bool{}, lost: map[Hash]BlockRef{}, healed: map[Hash]bool{}, result: CheckResult{ReadOnly: true}}
		if err = c.check(ctx, readData); err != nil {
			return c.result, fmt.Errorf("check %s: %w", r.backend, err)
		}
		found = c.result
		now, _, err := r.listPacks(ctx)
		if err != nil {
			return found, fmt.Errorf("check %s: %w", r.backend, err)
		}
		gone := false
		for id := range c.sizes {
			_, exists := now[id]
			gone = gone || !exists
		}
		if !gone || found.Damaged == 0 && len(found.Broken) == 0 {
			break
		}
	}
	return found, nil
}

// maxParallelPackChecks is how many packs are verified concurrently. Each takes about 32 MiB of
// memory.
const maxParallelPackChecks = 3

type checker struct {
	r      *Repository
	others []*Repository
	w      *SnapshotWriter // holds the lock that keeps a prune from deleting packs; nil if read-only
	packer *packer         // stores the repaired blocks in new packs
	sizes  map[packID]int64
	result CheckResult
	bad    map[Hash]bool     // blocks with a damaged copy
	lost   map[Hash]BlockRef // blocks without a readable copy
	healed map[Hash]bool     // blocks that were stored again

	tree        *tree                 // of the part that is being checked
	intactNodes map[visitKey]struct{} // subtrees that the next part need not check again

	adopted   []indexEntry
	published int // how many of packer.packs are already in an index file
}

func (c *checker) check(ctx context.Context, readData bool) error {
	ownLock := ""
	if c.w != nil {
		ownLock = c.w.lock.id
		c.r.storeDamage(ctx)
		defer c.r.storeDamage(ctx)
	}
	c.r.damage.needsCheck.Store(false)
	seen, err := c.r.survey(ctx, ownLock)
	if err != nil {
		return err
	}
	c.sizes, c.result.Packs, c.adopted = seen.sizes, len(seen.sizes), seen.adopted
	if readData {
		if err := c.verifyPacks(ctx, seen); err != nil {
			return err
		}
	}
	c.r.mu.Lock()
	clear(c.r.records) // clear the cache, so that the snapshot records are read and checked too
	c.r.catalogCache = nil
	c.r.mu.Unlock()
	snapshots, err := c.r.Snapshots(ctx)
	if err != nil && !errors.Is(err, ErrDamaged) {
		return err
	}
	if err != nil {
		c.result.Broken = append(c.result.Broken, err.Error())
	}
	if c.r.cannotChooseHeader(readRottenHeaders(ctx, c.r.backend)) {
		text := fmt.Sprintf("the files %s and %s differ, and have no checksum: remove the damaged one", headerFile, headerCopyFile)
		c.result.Broken = append(c.result.Broken, text)
	}
	c.result.Snapshots = len(snapshots)
	for _, s := range snapshots {
		if err := c.keepAlive(ctx); err != nil {
			return err
		}
		for _, p := range s.Parts {
			intact, err := c.checkPart(ctx, s.Guest, p)
			if err != nil {
				return err
			}
			if !intact {
				c.result.Broken = append(c.result.Broken, s.ID+" "+p.Name)
			}
		}
	}
	return c.publish(ctx)
}

// keepAlive refreshes the lock file of the running check, so that other processes do not consider
// it stale.
func (c *checker) keepAlive(ctx context.Context) error {
	if c.w == nil {
		return ctx.Err()
	}
	return c.w.keepAlive(ctx)
}

// publish writes an index file for the repaired blocks and for the packs that were in no index.
func (c *checker) publish(ctx context.Context) error {
	if c.w == nil {
		return nil
	}
	if err := c.packer.flush(); err != nil {
		return err
	}
	packs := slices.Concat(c.adopted, c.packer.packs[c.published:])
	c.adopted, c.published = nil, len(c.packer.packs)
	if len(packs) == 0 {
		return nil
	}
	c.w.packsShared = true
	files, err := c.r.putIndex(ctx, packs)
	if err != nil {
		return err
	}
	return c.r.addWrittenPacks(files, packs)
}

// verifyPacks reads every pack. It lists the damaged packs in a file in the repository's work/
// directory, so that new snapshots do not reuse their blocks.
func (c *checker) verifyPacks(ctx context.Context, seen survey) error {
	r := c.r
	known := map[packID]bool{}
	for _, n := range seen.notices {
		for _, id := range n.packs() {
			known[id] = known[id] || n.Kind == noticeDamaged
		}
	}
	r.mu.RLock()
	t, count := r.table, len(r.table.packs)
	r.mu.RUnlock()
	damaged := notice{Kind: noticeDamaged}
	var mu sync.Mutex // guards damaged and c
	if err := r.parallel(ctx, maxParallelPackChecks, count, func(i int) error {
		r.mu.RLock()
		p := t.indexEntry(i)
		r.mu.RUnlock()
		if _, exists := seen.sizes[p.id]; !exists {
			return nil
		}
		if err := c.keepAlive(ctx); err != nil {
			return err
		}
		read, bad, err := c.verifyPack(ctx, p)
		if err == nil && len(bad) > 0 { // read again to rule out a transfer error
			read, bad, err = c.verifyPack(ctx, p)
		}
		mu.Lock()
		defer mu.Unlock()
		c.result.Bytes += read
		for _, h := range bad {
			c.bad[h] = true
		}
		if len(bad) > 0 && !known[p.id] {
			damaged.Packs = append(damaged.Packs, p.id.String())
		}
		return err
	}); err != nil {
		return err
	}
	if len(damaged.Packs) == 0 {
		return nil
	}
	if c.w != nil {
		if err := r.putNotice(ctx, &damaged); err != nil {
			return err
		}
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, id := range damaged.packs() {
		r.damage.addPack(id, c.w != nil)
		pack := &t.packs[t.byID[id]]
		pack.intact, pack.trusted = false, false
	}
	return nil
}

// verifyPack reads a pack and returns its damaged blocks.
func (c *checker) verifyPack(ctx context.Context, p indexEntry) (read int64, bad []Hash, err error) {
	data, err := c.r.readFile(ctx, p.id.file(), 0, maxPackSize)
	if err != nil && !errors.Is(err, ErrNotFound) && !errors.Is(err, ErrDamaged) {
		return 0, nil, err
	}
	err = parseDirectory(p.directory, p.size, func(f frame, at int64) {
		l := location{frameID: frameID{p.id, at}, stored: f.stored, raw: f.raw, compressed: f.compressed}
		from := min(at, int64(len(data)))
		decoded, failed := c.r.decodeFrame(data[from:min(from+int64(f.stored), int64(len(data)))], l)
		content := decoded.content
		for _, b := range f.blocks {
			if failed != nil || hashOf(content[:b.length]) != b.hash {
				bad = append(bad, b.hash)
			}
			if failed == nil {
				content = content[b.length:]
			}
		}
	})
	return int64(len(data)), bad, err
}

// checkPart checks every block of one part of a snapshot, such as a disk. It repairs the blocks
// that it can, and reports whether the part is intact.
func (c *checker) checkPart(ctx context.Context, guest string, p SnapshotPart) (intact bool, err error) {
	intact = true
	c.tree = c.r.tree(p.Root, p.Size)
	w := c.r.newWalker(nil)
	w.onDamage = func(Hash) { intact = false }
	w.each = func(h Hash, length, kind int) {
		if err != nil {
			return
		}
		var good bool
		ref := BlockRef{Hash: h, Length: length, Guest: guest, Part: p.Name, Level: w.level, Index: w.index}
		if good, err = c.checkBlock(ctx, ref, kind); !good {
			intact = false
		}
	}
	if c.intactNodes != nil {
		w.visited = c.intactNodes
	}
	defer func() { // a walker also remembers the nodes above a damaged block
		if c.intactNodes = nil; intact {
			c.intactNodes = w.visited
		}
	}()
	if walked := w.part(ctx, p); err == nil && walked != nil {
		if !errors.Is(walked, ErrDamaged) {
			return false, walked
		}
		intact = false
	}
	return intact, err
}

// checkBlock reports whether a block is available, and repairs it if necessary and possible.
func (c *checker) checkBlock(ctx context.Context, ref BlockRef, kind int) (good bool, err error) {
	h := ref.Hash
	tried, wasLost := c.lost[h]
	if wasLost && tried.Guest == ref.Guest { // another guest may have its spares elsewhere
		return false, nil
	}
	c.r.mu.RLock()
	intact := c.r.table.hasIntactCopy(h)
	c.r.mu.RUnlock()
	if intact || c.healed[h] {
		if c.bad[h] { // one copy is good and another is damaged
			delete(c.bad, h)
			c.result.Damaged++
			if c.w != nil {
				c.result.Healed++
			}
		}
		return true, nil
	}
	if !wasLost {
		c.result.Damaged++
	}
	delete(c.bad, h)
	if err := c.keepAlive(ctx); err != nil {
		return false, err
	}

	data, isOwn, err := c.findCopy(ctx, ref)
	if err != nil {
		return false, err
	}
	if data == nil {
		c.lost[h] = ref
		c.r.lacksBlocks.Store(true)
		return false, nil
	}

	delete(c.lost, h)
	c.healed[h] = true
	if c.w == nil { // a good copy exists, but a read-only backend cannot be repaired
		return true, nil
	}
	c.result.Healed++
	if err := c.packer.add(h, data, kind); err != nil || kind == kindData || isOwn {
		return true, err
	}
	return true, c.publish(ctx) // index the repaired tree node now, because the tree traversal reads it next
}

// findCopy returns an intact copy of a block, or nil. isOwn says that this repository can still read it.
func (c *checker) findCopy(ctx context.Context, ref BlockRef) (data []byte, isOwn bool, err error) {
	for _, from := range append([]*Repository{c.r}, c.others...) {
		data, err := from.block(ctx, ref.Hash, ref.Length)
		if errors.Is(err, ErrDamaged) || (from != c.r && errors.Is(err, ErrUnreachable)) {
			continue
		}
		return data, from == c.r, err
	}
	if c.w == nil {
		return nil, false, nil
	}

	data, err = c.tree.findSpare(ctx, ref)
	if err != nil {
		return nil, false, ctx.Err()
	}
	return data, false, nil
}
