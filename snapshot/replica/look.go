package replica

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"vmctl/snapshot/memory"
)

// View is a copy of a committed checkpoint. It can be stored as a snapshot while newer checkpoints
// arrive.
type Seen struct {
	Epoch    uint64
	Sequence uint64
	Time     int64  // wall-clock time of the pause, in Unix nanoseconds
	RunState string // QEMU's run state before the pause
	Spec     []byte // hash of the spec that the device state belongs to
	Blob     []byte
	Memory   *memory.Content
	Since    string // base of an incremental Memory; see OpenView
}

// errReplaced means that the replica's memory was replaced while OpenView was copying it.
var errReplaced = errors.New("a full image has taken the place of the replica's memory")

// viewState is the state that OpenView keeps between calls. The commit lock guards it.
type looks struct {
	log      *memory.DirtyLog // pages overwritten by deltas; nil before the first view
	busy     bool             // OpenView is in progress
	replaced bool             // the memory was replaced since OpenView started
	kept     *memory.Baseline // the last view that was stored as a snapshot
	taken    *memory.Baseline // a later view that may still be stored
	few      uint64           // for tests; overrides maxLockedPages
}

// markDirty records the pages that a delta is about to overwrite.
func (l *looks) note(runs []memory.Run) {
	if l.log != nil {
		l.log.Mark(runs...)
	}
}

// markReplaced records that the whole RAM image has been replaced.
func (l *looks) forget() {
	if l.replaced = true; l.log != nil {
		l.log.MarkAll()
	}
}

const (
	// maxLockedPages is how many pages (64 MiB) may be copied while the next checkpoint waits for
	// the commit lock.
	fewPages = 16 << 10
	// maxViewPasses limits the passes that try to get down to maxLockedPages. The last pass accepts
	// four times as many pages, but no more, because a failover would also wait for the lock.
	mostPasses = 6
)

// errBusy means that the guest changes its memory faster than OpenView can copy it.
var errBusy = errors.New("the guest changes too much of its memory")

// OpenView copies the last checkpoint for a snapshot named id. Checkpoints continue during the
// copy, except in the final step, in which disks is called with the checkpoint's sequence number.
// If usable accepts the last stored snapshot, the copy holds only the pages that may have changed
// since, and View.Since names that snapshot. OpenView returns ErrNoCheckpoint or ErrMemoryAbsent if
// there is no checkpoint with memory.
func (r *Replica) Look(ctx context.Context, id string, usable func(string) bool, disks func(sequence uint64) error) (seen Seen, err error) {
	defer func() {
		if err != nil {
			err = fmt.Errorf("look at the last checkpoint of %s: %w", r.cfg.Name, err)
		}
	}()
	spool, err := r.beginLook(ctx, usable)
	if err != nil {
		return seen, err
	}
	image := spool.Image()
	defer func() {
		err = errors.Join(err, spool.Close(), image.Close())
		if r.acquire(context.WithoutCancel(ctx)) == nil {
			r.looks.busy = false
			r.release()
		}
	}()
	if err := r.copyMost(ctx, spool); err != nil {
		return seen, err
	}
	defer r.release()
	c := r.rec.Commit
	if r.taken || r.looks.replaced || r.broken != nil || c == nil || !r.memory {
		return seen, errReplaced
	}
	if _, err := spool.Drain(ctx, 4*fewPages*memory.PageSize, 2); err != nil {
		return seen, err
	}
	if err := disks(c.Begin.Sequence); err != nil {
		return seen, err
	}
	seen = c.seen()
	seen.Since = spool.Since()
	r.looks.taken.Close()
	seen.Memory, r.looks.taken, err = spool.Finish(id)
	return seen, err
}

func (c *commit) seen() Seen {
	return Seen{Epoch: c.Begin.Epoch, Sequence: c.Begin.Sequence, Time: c.Begin.Time, RunState: c.Begin.RunState, Spec: c.Begin.Spec, Blob: c.BlobData}
}

// OpenDiskView is like OpenView but does not copy memory.
func (r *Replica) LookAtDisks(ctx context.Context, disks func(sequence uint64) error) (seen Seen, err error) {
	if err = r.acquire(ctx); err != nil {
		return seen, err
	}
	defer r.release()
	c := r.rec.Commit
	if r.taken || r.broken != nil || c == nil {
		return seen, fmt.Errorf("look at the disks of %s: %w", r.cfg.Name, ErrNoCheckpoint)
	}
	return c.seen(), disks(c.Begin.Sequence)
}

// copyUntilConverged copies memory while checkpoints continue, until few dirty pages remain. On
// success it returns with the commit lock held.
func (r *Replica) copyMost(ctx context.Context, spool *memory.Spool) error {
	for pass := 1; ; pass++ {
		if _, err := spool.Pass(ctx); err != nil {
			return err
		}
		if err := r.acquire(ctx); err != nil {
			return err
		}
		// While the lock is held, no delta has marked pages that it has not yet written.
		few := cmp.Or(r.looks.few, fewPages)
		if left := spool.Refresh(); r.looks.replaced || left <= few || pass >= mostPasses && left <= 4*few {
			return nil
		}
		r.release()
		if pass >= mostPasses {
			return errBusy
		}
	}
}

// MarkStored records that the view named id has been stored as a snapshot, so that the next view
// can be incremental.
func (r *Replica) Kept(ctx context.Context, id string) error {
	if err := r.acquire(ctx); err != nil {
		return err
	}
	defer r.release()
	if l := &r.looks; l.taken != nil && l.taken.ID == id {
		l.kept.Close()
		l.kept, l.taken = l.taken, nil
	}
	return nil
}

func (r *Replica) beginLook(ctx context.Context, usable func(string) bool) (*memory.Spool, error) {
	if err := r.acquire(ctx); err != nil {
		return nil, err
	}
	defer r.release()
	c, l := r.rec.Commit, &r.looks
	switch {
	case r.taken:
		return nil, ErrTaken
	case c == nil || r.broken != nil:
		return nil, ErrNoCheckpoint
	case !r.memory:
		return nil, ErrMemoryAbsent
	case l.busy:
		return nil, errors.New("somebody else does")
	}
	if l.log == nil || l.log.Pages() != c.pages() {
		l.log = memory.Marked(c.pages())
	}
	options := memory.SpoolOptions{Dir: r.cfg.Dir, Room: c.Begin.RAMSize}
	if r.cfg.Room != nil {
		options.Room = r.cfg.Room()
	}
	if l.kept != nil && usable != nil && usable(l.kept.ID) {
		options.Baseline = l.kept
	}
	image, err := memory.Open(r.ramPath(c.RAM), c.Begin.RAMSize)
	if err != nil {
		return nil, err
	}
	spool, err := memory.NewSpool(image, l.log, options)
	if err != nil {
		return nil, errors.Join(err, image.Close())
	}
	spool.Refresh()
	l.busy, l.replaced = true, false
	return spool, nil
}
