package repository

import "errors"

var (
	// ErrUnreachable means that the backend cannot be reached, such as an unmounted disk or an
	// unresponsive server. Stored data is unaffected. The CLI matches the error's text, which must
	// not change.
	ErrUnreachable = errors.New("the place is away")
	// ErrNotFound means that a file, snapshot or stream does not exist.
	ErrNotFound = errors.New("not found")
	// ErrExists means that the backend already holds a repository.
	ErrExists = errors.New("a repository already exists")
	// ErrWrongKey means that the key is wrong or missing, or was given for an unencrypted
	// repository.
	ErrWrongKey = errors.New("wrong key")
	// ErrDamaged means that a file differs from what was written.
	ErrDamaged = errors.New("damaged")
	// ErrFilesMissing means that the repository lacks snapshot metadata files or pack files; see
	// FindMissingData.
	ErrFilesMissing = errors.New("files are missing")
	// ErrFull means that the backend is out of space. The file being written is absent.
	ErrFull = errors.New("not enough free space")
	// ErrPruneRunning means that another prune of the repository is running.
	ErrPruneRunning = errors.New("another prune is under way")
	// ErrLockExpired means that a lock was not refreshed in time, so a prune may have removed data
	// that its holder relies on.
	ErrLockExpired = errors.New("the repository lock expired")
)

// UnreadableSnapshotError reports that the record (metadata file) of one snapshot is unreadable.
type UnreadableSnapshotError struct {
	ID  string
	Err error
}

func (e UnreadableSnapshotError) Error() string { return e.Err.Error() }
func (e UnreadableSnapshotError) Unwrap() error { return e.Err }
