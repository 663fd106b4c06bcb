package store

import (
	"errors"
	"fmt"
	"runtime/debug"
	"strings"
	"syscall"

	bolt "go.etcd.io/bbolt"
)

var (
	// ErrNotFound means that no row has the key, or that the log is empty.
	ErrNotFound = errors.New("not found")
	// ErrConflict means that the row to be created already exists.
	ErrConflict = errors.New("changed by someone else")
	// ErrStaleEpoch means that the row was already written under a higher epoch.
	ErrStaleEpoch = errors.New("stale epoch")
	// ErrLocked means that another process has the file open.
	ErrLocked = errors.New("in use by another process")
	// ErrSchema means that the file belongs to a newer version or to another program.
	ErrSchema = errors.New("schema version not supported")
	// ErrCorrupt means that the file or one of its records is damaged.
	ErrCorrupt = errors.New("damaged data")
	// ErrFull means that the file system is full. Nothing was stored.
	ErrFull = errors.New("no space on the file system")
	// ErrUncertain means that the final sync of a commit failed, so the change may or may not
	// survive a power cut. The DB rejects further writes until it is reopened.
	ErrUncertain = errors.New("outcome of the commit unknown")
	// ErrClosed means that the DB is closed or the transaction has ended.
	ErrClosed = errors.New("closed")
	// ErrReadOnly means that a write was attempted inside View.
	ErrReadOnly = errors.New("write in a read-only transaction")
)

// isNoSpace reports whether err is ENOSPC or EDQUOT. It also matches the message, because bbolt
// flattens some system errors to text.
func isNoSpace(err error) bool {
	for _, errno := range []syscall.Errno{syscall.ENOSPC, syscall.EDQUOT} {
		if errors.Is(err, errno) || strings.Contains(err.Error(), errno.Error()) {
			return true
		}
	}
	return false
}

// explainFull wraps an out-of-space error in ErrFull and adds advice. Other errors are returned
// unchanged.
func explainFull(err error, path string) error {
	if !isNoSpace(err) || errors.Is(err, ErrFull) {
		return err
	}
	return fmt.Errorf("%w of %s (%w); nothing was stored, free some space and try again", ErrFull, path, err)
}

// corruptError returns an ErrCorrupt that describes the damage and the remedy. The remedy is to
// start with an empty file, which is safe because the node or witness then rejoins the cluster.
// Restoring a backup is not safe: its missing votes could let a guest run twice.
func corruptError(path, what string, args ...any) error {
	return fmt.Errorf("%w in %s: %s; stop vmctl and move the file away to start with an empty one, then rejoin the cluster. "+
		"Put no backup in its place: a backup lacks the votes cast since it was taken, so a guest could run twice",
		ErrCorrupt, path, fmt.Sprintf(what, args...))
}

// commitFailed classifies the failed commit of transaction id. bbolt writes and syncs the data
// pages first and the meta page last. If the old meta page is still current, nothing was stored.
// Otherwise only the final sync failed: the new state is visible but may not be on disk. Further
// commits would reuse pages that the on-disk state still needs, so the DB stops accepting writes.
func (db *DB) commitFailed(id int, cause error) error {
	visible := -1
	err := db.bolt.View(func(tx *bolt.Tx) error {
		visible = tx.ID()
		return nil
	})
	if err == nil && visible < id {
		return fmt.Errorf("commit to store: %w", explainFull(cause, db.path))
	}
	return db.markBroken(fmt.Errorf("%w: the last write to %s failed (%w), check the disk, then restart this vmctl process",
		ErrUncertain, db.path, cause))
}

// markBroken logs err and makes every later Update return it. If the DB is already broken, the
// first error is kept and returned.
func (db *DB) markBroken(err error) error {
	if !db.broken.CompareAndSwap(nil, &err) {
		return *db.broken.Load()
	}
	db.log.Error("store: rejecting all further writes", "path", db.path, "reason", err)
	return err
}

// recoverDamage returns a function to defer around any code in which bbolt reads the mapped file.
// If isDamage returns true for a panic, the function stores ErrCorrupt in *err and makes the DB
// reject further writes. Other panics propagate.
func (db *DB) recoverDamage(err *error, isDamage func(any) bool) func() {
	before := debug.SetPanicOnFault(true)
	return func() {
		debug.SetPanicOnFault(before)
		if p := recover(); p != nil {
			if !isDamage(p) {
				panic(p)
			}
			*err = db.markBroken(corruptError(db.path, "%v", p))
		}
	}
}

// anyPanic treats every panic as corruption. Use it where only bbolt code runs.
func anyPanic(any) bool { return true }

// damageOnly reports whether a panic indicates a damaged database: a memory fault (an unreadable
// sector, a truncated file) or one of bbolt's own panics. Use it where a panic could also come from
// the caller's code.
func damageOnly(p any) bool {
	switch p := p.(type) {
	case interface{ Addr() uintptr }:
		return true
	case string:
		for _, marker := range []string{"assertion failed: ", "invalid freelist page", " already freed", "bolt.DB.meta()"} {
			if strings.Contains(p, marker) {
				return true
			}
		}
	}
	return false
}
