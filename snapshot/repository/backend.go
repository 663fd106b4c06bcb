package repository

import (
	"context"
	"errors"
	"fmt"
	"syscall"
)

// Backend stores a repository's files by name, for example in a directory or an S3 bucket. Names
// are slash-separated. Only the lock files and other coordination files in work/ are ever
// overwritten. If the storage does not respond, a method returns ErrUnreachable after a limited
// number of attempts.
type Backend interface {
	// InitLayout sets up an empty backend to hold files in these directories.
	InitLayout(ctx context.Context, directories []string) error
	// Put creates or replaces a file atomically and durably.
	Put(ctx context.Context, name string, data []byte) error
	// Get reads up to length bytes from offset, fewer at the end of the file. It returns
	// ErrNotFound if the file does not exist.
	Get(ctx context.Context, name string, offset, length int64) ([]byte, error)
	// List calls the callback for every file below a directory. prefix ends with a slash.
	// The sizes may be 0 if isListedWithoutSizes says so.
	List(ctx context.Context, prefix string, each func(name string, size int64) error) error
	// Remove removes a file. A missing file is not an error.
	Remove(ctx context.Context, name string) error
	// String describes the backend for messages.
	String() string
}

// isListedWithoutSizes reports whether nobody needs the sizes in a directory. Each new snapshot lists these, and a size
// costs a system call, or a round trip to a network share.
func isListedWithoutSizes(prefix string) bool {
	return prefix == snapshotsDir || prefix == indexDir || prefix == catalogDir
}

// readRange calls Get and reports media errors, such as a bad sector, as ErrDamaged.
func readRange(ctx context.Context, backend Backend, name string, offset, length int64) ([]byte, error) {
	data, err := backend.Get(ctx, name, offset, length)
	if errors.Is(err, syscall.EIO) || errors.Is(err, syscall.EBADMSG) || errors.Is(err, syscall.EUCLEAN) {
		err = fmt.Errorf("%w: %w", ErrDamaged, err)
	}
	return data, err
}

// readFile is readRange, but reports a media error as an outage if the header is unreadable too. A drive that was unplugged, or a
// soft NFS mount without its server, fails every read with EIO.
func (r *Repository) readFile(ctx context.Context, name string, offset, length int64) ([]byte, error) {
	data, err := readRange(ctx, r.backend, name, offset, length)
	if !errors.Is(err, ErrDamaged) {
		return data, err
	}

	outage := r.checkStillThere(ctx)
	if outage != nil {
		return nil, errors.Join(outage, ctx.Err())
	}
	return readRange(ctx, r.backend, name, offset, length) // an outage may have ended before the header was read
}

type withoutPageCacheKey struct{}

// withoutPageCache returns a context in which a DirectoryBackend reads from its drive or server.
func withoutPageCache(ctx context.Context) context.Context {
	return context.WithValue(ctx, withoutPageCacheKey{}, true)
}
