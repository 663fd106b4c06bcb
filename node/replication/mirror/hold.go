package mirror

import (
	"errors"
	"fmt"
	"time"

	"vmctl/node/replication/undo"
)

// errHoldLimit means that the undo logs that preserve the replica's content during a resync have
// outgrown their size limit.
var errHoldLimit = errors.New("the undo log exceeded its size limit")

// errCannotHold ends a stream whose resync would leave a replica that is eligible for failover without a consistent state.
var errCannotHold = errors.New("the replica cannot preserve its content during the resync")

// needsDurableLog reports whether a write must wait until the data that it overwrites is durable in
// a log.
func (r *Receiver) needsDurableLog() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.holding || r.retaining
}

func (r *Receiver) isHolding() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.holding
}

// RecoverPreResyncUndoLogs decides whether the disks' content from before an unfinished resync can
// still be restored. After a crash, the replica's state file and the undo logs may disagree on
// that. The logs are kept only if the state file records them and every disk has a usable log. Call
// it at startup, before Serve.
func (r *Receiver) RecoverPreResyncUndoLogs() error {
	r.holdMu.Lock()
	defer r.holdMu.Unlock()
	r.mu.Lock()
	defer r.mu.Unlock()
	if !r.opts.StateFile.Consistency().HasPreResyncContent {
		return r.releaseHolds()
	}
	for name, disk := range r.opts.Disks {
		if err := disk.CheckPreResyncContent(); err != nil {
			r.recordEvent("the last consistent state of the replica of %s cannot be restored (disk %s: %v); "+
				"its disks are inconsistent until the resync is complete", r.opts.Guest, name, err)
			return r.dropHold()
		}
	}
	r.holding = true
	return nil
}

// beginHold handles the start of a resync. If begin.Preserve is set and the disks are consistent, it
// preserves their content in undo logs. Only the calling goroutine may be writing to the disks.
func (r *Receiver) beginHold(streamID uint64, begin ResyncBegin) error {
	if begin.Preserve {
		if err := r.Sync(); err != nil { // flush most data before taking the locks, which block a newer stream
			return err
		}
	}
	r.holdMu.Lock()
	defer r.holdMu.Unlock()
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.streamID != streamID {
		return errStopped
	}
	r.holdCount++
	r.mustHold = begin.MustPreserve
	content := r.opts.StateFile.Consistency()
	switch {
	case r.holding: // the last consistent content is already preserved
		return r.opts.StateFile.SetPreResyncContentPreserved(content.Time)
	case r.mustHold && !content.Consistent:
		return fmt.Errorf("%w: the disks are inconsistent", errCannotHold)
	case !begin.Preserve || !content.Consistent:
		return r.opts.StateFile.SetInconsistent()
	}
	if err := r.holdAll(); err != nil && r.mustHold {
		return errors.Join(fmt.Errorf("%w: %w", errCannotHold, err), r.releaseHolds())
	} else if err != nil {
		r.recordEvent("cannot preserve the last consistent state of the replica of %s; its disks are inconsistent until the resync is complete: %v",
			r.opts.Guest, err)
		return r.dropHold()
	}
	r.log.Info("replica preserves its last consistent state during the resync")
	return nil
}

// holdAll starts preserving the current content of every disk in an undo log. r.mu must be held.
func (r *Receiver) holdAll() error {
	last, err := r.opts.StateFile.lastConsistentTime(r.opts.Disks)
	if err != nil {
		return err
	}
	for name, disk := range r.opts.Disks {
		if err := disk.PreservePreResyncContent(); err != nil {
			return fmt.Errorf("disk %s: %w", name, err)
		}
	}
	if err := r.opts.StateFile.SetPreResyncContentPreserved(last); err != nil {
		return err
	}
	r.holding = true
	return nil
}

// dropHold marks the replica inconsistent and deletes the undo logs that preserve its last
// consistent content. The mark is durable before any log is deleted. r.holdMu and r.mu must be
// held.
func (r *Receiver) dropHold() error {
	if err := r.opts.StateFile.SetInconsistent(); err != nil {
		return err
	}
	r.holding = false
	return r.releaseHolds()
}

func (r *Receiver) releaseHolds() (err error) {
	for _, disk := range r.opts.Disks {
		err = errors.Join(err, disk.DropPreResyncContent())
	}
	return err
}

// prepareBatch durably logs the data that a batch of writes will overwrite. If that fails, the
// replica gives up its preserved content from before the resync.
func (r *Receiver) prepareBatch(streamID uint64, batch []change) error {
	err := r.apply(streamID, func() error {
		for _, c := range batch {
			if err := c.disk.PreserveBlocksBeforeWrite(c.off, c.length); err != nil {
				return err
			}
		}
		return nil
	})
	if errors.Is(err, errStopped) || errors.Is(err, undo.ErrOutsideDisk) {
		return err
	}
	for _, disk := range disksOf(batch) {
		if err == nil {
			err = disk.SyncPreservedBlocks()
		}
	}
	if err == nil && r.holdBytes() > r.holdLimit() {
		err = errHoldLimit
	}
	if err == nil {
		err = checkFreeSpace(batch[0].disk)
	}
	if err == nil {
		return nil
	}
	return r.abandonHold(streamID, err)
}

func (r *Receiver) holdBytes() (sum int64) {
	for _, disk := range r.opts.Disks {
		sum += disk.PreResyncLogBytes()
	}
	return sum
}

// minFreeDivisor makes the undo logs of a resync leave 1/50 of the file system free.
const minFreeDivisor = 50

func checkFreeSpace(disk *undo.Disk) error {
	free, total, err := disk.FreeSpace()
	if err == nil && free < total/minFreeDivisor {
		err = fmt.Errorf("the file system has only %d MiB left", free>>20)
	}
	return err
}

// holdLimitDivisor limits the undo logs of a resync to a quarter of the total disk size by default.
const holdLimitDivisor = 4

func (r *Receiver) holdLimit() int64 {
	if r.opts.MaxResyncUndoBytes > 0 {
		return r.opts.MaxResyncUndoBytes
	}
	var total int64
	for _, disk := range r.opts.Disks {
		total += disk.Size()
	}
	return total / holdLimitDivisor
}

// abandonHold discards the preserved content from before the resync, so that the resync can
// continue.
func (r *Receiver) abandonHold(streamID uint64, cause error) error {
	r.holdMu.Lock()
	defer r.holdMu.Unlock()
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.streamID != streamID {
		return errStopped
	}
	if !r.holding {
		return nil
	}
	if r.mustHold {
		return fmt.Errorf("%w: %w", errCannotHold, cause)
	}
	r.recordEvent("the replica of %s dropped its consistent state from %s (%d MiB); its disks are inconsistent until the resync is complete: %v",
		r.opts.Guest, r.opts.StateFile.Consistency().Time.UTC().Format(time.RFC3339), r.holdBytes()>>20, cause)
	return r.dropHold()
}

func (r *Receiver) recordEvent(format string, args ...any) {
	text := fmt.Sprintf(format, args...)
	r.log.Warn(text)
	if r.opts.OnEvent != nil {
		r.opts.OnEvent("undo-folded", text)
	}
}

// commitConsistent durably marks the replica consistent and discards its preserved content from
// before the resync. It returns false if the stream was replaced, or if another resync has started
// since the caller read holdCount from r.holdCount.
func (r *Receiver) commitConsistent(streamID, holdCount uint64) (committed bool, err error) {
	if err := r.Sync(); err != nil {
		return false, err
	}
	r.holdMu.Lock()
	defer r.holdMu.Unlock()
	r.mu.Lock()
	if r.streamID != streamID || r.holdCount != holdCount {
		r.mu.Unlock()
		return false, nil
	}
	err = r.opts.StateFile.SetConsistent(time.Now())
	if err == nil {
		r.holding = false
	}
	if err == nil && r.retaining {
		err = r.opts.OnResynced()
		r.retaining = err != nil
	}
	r.mu.Unlock()
	if err != nil {
		return false, err
	}
	return true, r.releaseHolds()
}

// RestorePreResyncContent rolls the disks back to the consistent content that was preserved when a
// resync started, and returns the time of that content. If no usable content is preserved, it
// leaves the disks unchanged and returns the zero Time. Call it after Stop.
//
// An interrupted call must be repeated. That is safe, because the preserved content is discarded
// only after the rollback is durable.
func (r *Receiver) RestorePreResyncContent() (asOf time.Time, err error) {
	r.holdMu.Lock()
	defer r.holdMu.Unlock()
	r.mu.Lock()
	defer r.mu.Unlock()
	if !r.holding {
		return time.Time{}, nil
	}
	asOf = r.opts.StateFile.Consistency().Time
	for name, disk := range r.opts.Disks { // restore all disks or none
		if err := disk.VerifyPreResyncContent(); errors.Is(err, undo.ErrDamaged) {
			r.recordEvent("the last consistent state of the replica of %s cannot be restored; its disks are left unchanged and inconsistent: disk %s: %v",
				r.opts.Guest, name, err)
			return time.Time{}, r.dropHold()
		} else if err != nil {
			return time.Time{}, fmt.Errorf("disk %s: %w", name, err)
		}
	}
	if r.opts.Ledger != nil { // the stored ledger does not cover the blocks about to change
		if err := r.opts.Ledger.Invalidate("the disks were rolled back to their state before a resync"); err != nil {
			return time.Time{}, err
		}
	}
	for name, disk := range r.opts.Disks {
		if err := disk.RestorePreResyncContent(); err != nil {
			return time.Time{}, fmt.Errorf("disk %s: %w", name, err)
		}
	}
	return asOf, r.dropHold()
}

// DropPreResyncContent discards the content that was preserved when a resync started, if any. Call it
// before the disks are put to another use.
func (r *Receiver) DropPreResyncContent() error {
	r.holdMu.Lock()
	defer r.holdMu.Unlock()
	r.mu.Lock()
	defer r.mu.Unlock()
	if !r.holding {
		return nil
	}
	return r.dropHold()
}

// Consistency returns the consistency state of the replica's disks.
func (r *Receiver) Consistency() ReplicaConsistency {
	c := r.opts.StateFile.Consistency()
	c.UndoLogBytes = r.holdBytes()
	r.mu.Lock()
	defer r.mu.Unlock()
	c.Replicating = r.stream != nil
	return c
}
