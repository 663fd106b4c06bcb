package replica

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"vmctl/vm/memory"
)

// CheckpointCopy is a copy of a committed checkpoint. It can be stored as a snapshot while newer
// checkpoints arrive.
type CheckpointCopy struct {
	Epoch          uint64
	Sequence       uint64
	Time           int64  // wall-clock time of the pause, in Unix nanoseconds
	RunState       string // QEMU's run state before the pause
	SpecHash       []byte // hash of the spec that the device state belongs to
	DeviceState    []byte
	Memory         *memory.CapturedRAM
	BaseSnapshotID string // ID of the snapshot that Memory builds on; empty if Memory is complete
}

// errReplaced means that the replica's memory was replaced while OpenCheckpointCopy was copying it.
var errReplaced = errors.New("a full image has replaced the replica's memory")

// viewState is the state that OpenCheckpointCopy keeps between calls. The commit lock guards it.
type viewState struct {
	log                *memory.DirtyLog           // pages that checkpoints have overwritten; nil before the first snapshot
	busy               bool                       // OpenCheckpointCopy is in progress
	replaced           bool                       // the memory was replaced since OpenCheckpointCopy started
	stored             *memory.SnapshotPageHashes // page hashes of the last copy that was stored as a snapshot
	pending            *memory.SnapshotPageHashes // page hashes of a later copy that may still be stored
	testMaxLockedPages uint64                     // for tests; overrides maxLockedPages
}

// markDirty records the pages that a delta is about to overwrite.
func (l *viewState) markDirty(runs []memory.PageRun) {
	if l.log != nil {
		l.log.MarkDirty(runs...)
	}
}

// markReplaced records that the whole RAM image has been replaced.
func (l *viewState) markReplaced() {
	if l.replaced = true; l.log != nil {
		l.log.MarkAllDirty()
	}
}

const (
	// maxLockedPages is how many pages (64 MiB) a snapshot may copy while it holds the commit lock,
	// which delays the next checkpoint.
	maxLockedPages = 16 << 10
	// maxViewPasses limits the passes in which a snapshot copies the replica's memory without the
	// commit lock. After the last pass, up to 4*maxLockedPages may be copied under the lock. If
	// more pages remain, the snapshot fails, because it would delay a failover too long.
	maxViewPasses = 6
)

// errBusy means that the guest changes its memory faster than OpenCheckpointCopy can copy it.
var errBusy = errors.New("the guest changes too much of its memory")

// OpenCheckpointCopy copies the last checkpoint for a snapshot with the given ID. Checkpoints
// continue during the copy, except in the final step, in which openDisks opens the disks at the
// checkpoint's sequence number.
//
// If isUsableBase accepts the last stored snapshot as a base, the copy holds only the pages that
// may have changed since, and the result's BaseSnapshotID field names that snapshot. OpenCheckpointCopy
// returns ErrNoCheckpoint or ErrMemoryAbsent if there is no checkpoint with memory.
func (r *Replica) OpenCheckpointCopy(
	ctx context.Context, snapshotID string, isUsableBase func(string) bool, openDisks func(sequence uint64) error,
) (view CheckpointCopy, err error) {
	defer func() {
		if err != nil {
			err = fmt.Errorf("read the last checkpoint of %s: %w", r.cfg.Name, err)
		}
	}()
	spool, err := r.beginView(ctx, isUsableBase)
	if err != nil {
		return view, err
	}
	image := spool.Image()
	defer func() {
		err = errors.Join(err, spool.Close(), image.Close())
		if r.acquire(context.WithoutCancel(ctx)) == nil {
			r.views.busy = false
			r.release()
		}
	}()
	if err := r.copyUntilConverged(ctx, spool); err != nil {
		return view, err
	}
	defer r.release()
	c := r.rec.Commit
	if r.promoted || r.views.replaced || r.broken != nil || c == nil || !r.hasMemory {
		return view, errReplaced
	}
	if _, err := spool.CopyPendingPages(ctx, 4*maxLockedPages*memory.PageSize, 2); err != nil {
		return view, err
	}
	if err := openDisks(c.Begin.Sequence); err != nil {
		return view, err
	}
	view = c.view()
	view.BaseSnapshotID = spool.BaseSnapshotID()
	r.views.pending.Close()
	view.Memory, r.views.pending, err = spool.Finish(snapshotID)
	return view, err
}

func (c *commit) view() CheckpointCopy {
	return CheckpointCopy{
		Epoch:       c.Begin.Epoch,
		Sequence:    c.Begin.Sequence,
		Time:        c.Begin.Time,
		RunState:    c.Begin.RunState,
		SpecHash:    c.Begin.Spec,
		DeviceState: c.BlobData,
	}
}

// OpenDiskOnlyCheckpointCopy is like OpenCheckpointCopy but does not copy memory.
func (r *Replica) OpenDiskOnlyCheckpointCopy(ctx context.Context, openDisks func(sequence uint64) error) (view CheckpointCopy, err error) {
	if err = r.acquire(ctx); err != nil {
		return view, err
	}
	defer r.release()
	c := r.rec.Commit
	if r.promoted || r.broken != nil || c == nil {
		return view, fmt.Errorf("read the replica disks of %s: %w", r.cfg.Name, ErrNoCheckpoint)
	}
	return c.view(), openDisks(c.Begin.Sequence)
}

// copyUntilConverged copies memory while checkpoints continue, until few dirty pages remain. On
// success it returns with the commit lock held.
func (r *Replica) copyUntilConverged(ctx context.Context, spool *memory.SnapshotSpool) error {
	for pass := 1; ; pass++ {
		if _, err := spool.PreCopyPass(ctx); err != nil {
			return err
		}
		if err := r.acquire(ctx); err != nil {
			return err
		}
		// A commit marks its pages dirty before it writes them. With the commit lock held, no
		// commit is between those two steps.
		limit := cmp.Or(r.views.testMaxLockedPages, maxLockedPages)
		if remaining := spool.CollectDirty(); r.views.replaced || remaining <= limit || pass >= maxViewPasses && remaining <= 4*limit {
			return nil
		}
		r.release()
		if pass >= maxViewPasses {
			return errBusy
		}
	}
}

// MarkStoredAsSnapshot records that the checkpoint copy with the given ID has been stored as a
// snapshot, so that the next OpenCheckpointCopy can be incremental.
func (r *Replica) MarkStoredAsSnapshot(ctx context.Context, snapshotID string) error {
	if err := r.acquire(ctx); err != nil {
		return err
	}
	defer r.release()
	if l := &r.views; l.pending != nil && l.pending.ID == snapshotID {
		l.stored.Close()
		l.stored, l.pending = l.pending, nil
	}
	return nil
}

func (r *Replica) beginView(ctx context.Context, usable func(string) bool) (*memory.SnapshotSpool, error) {
	if err := r.acquire(ctx); err != nil {
		return nil, err
	}
	defer r.release()
	c, l := r.rec.Commit, &r.views
	switch {
	case r.promoted:
		return nil, ErrPromoted
	case c == nil || r.broken != nil:
		return nil, ErrNoCheckpoint
	case !r.hasMemory:
		return nil, ErrMemoryAbsent
	case l.busy:
		return nil, errors.New("another snapshot is already reading it")
	}
	if l.log == nil || l.log.PageCount() != c.pages() {
		l.log = memory.NewManualDirtyLog(c.pages())
	}
	options := memory.SnapshotSpoolOptions{Dir: r.cfg.Dir, SpareMemory: c.Begin.RAMSize}
	if r.cfg.SpareMemory != nil {
		options.SpareMemory = r.cfg.SpareMemory()
	}
	if l.stored != nil && usable != nil && usable(l.stored.ID) {
		options.Baseline = l.stored
	}
	image, err := memory.OpenImage(r.ramPath(c.RAM), c.Begin.RAMSize)
	if err != nil {
		return nil, err
	}
	spool, err := memory.NewSnapshotSpool(image, l.log, options)
	if err != nil {
		return nil, errors.Join(err, image.Close())
	}
	spool.CollectDirty()
	l.busy, l.replaced = true, false
	return spool, nil
}
