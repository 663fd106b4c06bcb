package store

import (
	"errors"
	"fmt"
	"strings"
	"syscall"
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
		"Put no backup in its place: a backup lacks the votes cast since it was taken, so a guest could run twice", ErrCorrupt, path, fmt.Sprintf(what, args...))
}
