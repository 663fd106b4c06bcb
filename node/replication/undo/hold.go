package undo

import (
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"

	"vmctl/store/durable"
)

// A replica's disk is inconsistent during a resync. The pre-resync undo log saves the blocks that
// the resync overwrites, so that the disk can be rolled back to its content before the resync. This
// works even after a power loss, because a block's old content is durable in the log before the
// block is overwritten. The log does not affect the rollback markers, but a Rollback to a marker
// makes the log invalid.
//
// Each record stores the log's durable size at the time of writing. Damage beyond the largest such
// size comes from a power loss and affects only blocks that were not yet overwritten, so the log is
// truncated there. Damage before that size is reported as an error.

const holdName = "hold.log"

func (d *Disk) holdPath() string { return filepath.Join(d.undoPath(), holdName) }

// PreservePreResyncContent starts a durable undo log, so that the disk's current content can be
// restored if the coming resync does not finish, even after a power loss. All earlier writes are
// durable when it returns. It does nothing if the disk already has such a log.
func (d *Disk) PreservePreResyncContent() error {
	if d.HasPreResyncContent() {
		return nil
	}
	if err := d.Sync(); err != nil { // flush most data before taking the lock that blocks writes
		return err
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.closed {
		return fmt.Errorf("hold %s: %w", d.path, ErrClosed)
	}
	err := d.image.SyncData()
	if err == nil {
		d.held, err = createHold(d.files, d.holdPath(), d.size)
	}
	if err != nil {
		return fmt.Errorf("hold %s: %w", d.path, err)
	}
	return nil
}

func createHold(files durable.FileSystem, path string, diskSize int64) (*segment, error) {
	s := &segment{path: path, files: files, end: headerSize, synced: headerSize, saved: blockSet{}, hold: true}
	var err error
	s.file, err = files.WriteAtomic(path, func(file *durable.File) error {
		var head [headerSize]byte
		putHeader(head[:], magicSegment, 0, 0, diskSize, nil)
		if _, err := file.WriteAt(head[:], 0); err != nil {
			return err
		}
		return file.Sync()
	})
	if err != nil {
		return nil, err
	}
	if err = files.SyncDir(filepath.Dir(path)); err != nil {
		return nil, errors.Join(err, s.remove()) // a later Open must not mistake the file for a valid pre-resync undo log
	}
	return s, nil
}

// HasPreResyncContent reports whether the disk has an undo log, even a damaged one, that preserves
// its content from before a resync.
func (d *Disk) HasPreResyncContent() bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.held != nil
}

// CheckPreResyncContent checks, without I/O, the undo log that preserves the disk's content from
// before a resync. It returns ErrNoSuchMarker if there is no such log, and ErrDamaged if the log is known
// to be damaged.
func (d *Disk) CheckPreResyncContent() error {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.held == nil {
		return fmt.Errorf("%s has no hold: %w", d.path, ErrNoSuchMarker)
	}
	return d.held.damage
}

// PreResyncLogBytes returns the size of the log that preserves the disk's content from before a
// resync, or 0 if there is no such log.
func (d *Disk) PreResyncLogBytes() int64 {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.held == nil {
		return 0
	}
	return d.held.end
}

// PreserveBlocksBeforeWrite copies the current content of a range into the two logs that may need a
// sync before a write: the pre-resync undo log and the diverged-block log. It does not sync them,
// so that one SyncPreservedBlocks call can cover many writes. If the disk has neither log, both
// methods do nothing.
func (d *Disk) PreserveBlocksBeforeWrite(off, length int64) error {
	if err := d.checkRange(off, length); err != nil {
		return fmt.Errorf("write: %w", err)
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.closed {
		return fmt.Errorf("write %s: %w", d.path, ErrClosed)
	}
	if err := d.retain(off, length, false); err != nil {
		return err
	}
	return d.preserveIn(d.held, off, length)
}

// SyncPreservedBlocks makes the old content that PreserveBlocksBeforeWrite has logged durable. It
// does not block writes.
func (d *Disk) SyncPreservedBlocks() error {
	d.syncMu.Lock() // keeps the log from being deleted or closed during the sync
	defer d.syncMu.Unlock()
	d.syncRetained()
	d.mu.Lock()
	s := d.held
	if s == nil || !s.unsynced || d.closed {
		d.mu.Unlock()
		return nil
	}
	end := s.end
	d.mu.Unlock()
	return d.finishSync(s, end, s.file.SyncData())
}

// finishSync records the result of a sync that started when the log's size was end.
func (d *Disk) finishSync(s *segment, end int64, err error) error {
	d.mu.Lock()
	defer d.mu.Unlock()
	if err != nil {
		return s.failSync(err)
	}
	s.synced = max(s.synced, end)
	s.unsynced = s.synced < s.end
	return nil
}

// syncLocked makes a pre-resync undo log durable. Disk.mu must be held.
func (s *segment) syncLocked() error {
	if err := s.file.SyncData(); err != nil {
		return s.failSync(err)
	}
	s.synced, s.unsynced = s.end, false
	return nil
}

// failSync marks the log damaged after a failed sync, because a later sync would not report what
// was lost.
func (s *segment) failSync(err error) error {
	s.damage = fmt.Errorf("%w: sync failed: %w", ErrDamaged, err)
	return fmt.Errorf("sync the undo log: %w", err)
}

// VerifyPreResyncContent reads the whole pre-resync undo log, and returns an error if the
// pre-resync content could not be restored from it.
func (d *Disk) VerifyPreResyncContent() error {
	d.syncMu.Lock()
	defer d.syncMu.Unlock()
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.closed || d.held == nil {
		return fmt.Errorf("%s has no hold: %w", d.path, ErrNoSuchMarker)
	}
	_, err := d.verifyHold(d.held)
	return err
}

// RestorePreResyncContent durably rolls the image back to its content before the resync. The undo
// log remains, so the call can be repeated, even after a power loss, if nothing is written in
// between. The image is unchanged if the call returns ErrDamaged (the log is damaged) or ErrNoSuchMarker
// (there is no log).
func (d *Disk) RestorePreResyncContent() error {
	d.syncMu.Lock()
	defer d.syncMu.Unlock()
	d.mu.Lock()
	defer d.mu.Unlock()
	switch {
	case d.closed:
		return fmt.Errorf("restore %s: %w", d.path, ErrClosed)
	case d.held == nil:
		return fmt.Errorf("restore %s: there is no hold: %w", d.path, ErrNoSuchMarker)
	}
	all, err := d.verifyHold(d.held)
	if err == nil {
		d.invalidateViews()
		err = d.undo(d.held, all)
	}
	if err == nil {
		err = d.image.Sync()
	}
	if err != nil {
		return fmt.Errorf("restore %s: %w", d.path, err)
	}
	return nil
}

// DropPreResyncContent deletes the undo log that preserves the disk's content from before a resync.
// The deletion is not synced, so a stale log may reappear after a crash. The caller must therefore
// record durably elsewhere that the log is no longer valid.
func (d *Disk) DropPreResyncContent() error {
	d.syncMu.Lock()
	defer d.syncMu.Unlock()
	d.mu.Lock()
	s := d.held
	d.held = nil
	d.mu.Unlock()
	if s == nil {
		return nil
	}
	if err := s.remove(); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("release the hold of %s: %w", d.path, err)
	}
	return nil
}
