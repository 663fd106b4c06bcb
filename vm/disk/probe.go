package disk

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"sync"
	"time"

	"golang.org/x/sys/unix"

	"vmctl/store/mounts"
)

// ProbeImage checks that an image can be opened for writing and read from its storage, bypassing the
// page cache. With flush, it also checks that written data reaches the storage. It changes nothing.
func ProbeImage(ctx context.Context, path string, flush bool) error {
	if pool, ok := rbdPoolOf(path); ok {
		return pool.probe(ctx, path)
	}
	_, err := WithinDeadline(ctx, path, func() (struct{}, error) { return struct{}{}, probeImage(path, flush) })
	return err
}

func probeImage(path string, flush bool) error {
	mode := os.O_RDWR
	if IsDevice(path) { // udev probes a device again whenever a writer closes it
		mode = os.O_RDONLY
	}
	file, err := os.OpenFile(path, mode|unix.O_DIRECT, 0)
	if errors.Is(err, unix.EINVAL) { // the file system has no direct I/O
		file, err = os.OpenFile(path, os.O_RDWR, 0)
	}
	if err != nil {
		return err
	}
	defer file.Close()
	block, err := unix.Mmap(-1, 0, os.Getpagesize(), unix.PROT_READ|unix.PROT_WRITE, unix.MAP_PRIVATE|unix.MAP_ANONYMOUS) // aligned for direct I/O
	if err != nil {
		return fmt.Errorf("probe %s: %w", path, err)
	}
	defer func() { _ = unix.Munmap(block) }()
	if _, err := file.ReadAt(block, 0); err != nil && err != io.EOF && !errors.Is(err, unix.EINVAL) {
		return err
	}
	if flush {
		return file.Sync()
	}
	return nil
}

// IsStorageFailure reports whether err shows that a file's storage has failed, has become read-only or
// has vanished. A lack of space or of permissions is no such failure.
func IsStorageFailure(err error) bool {
	failures := []error{
		ErrNoAnswer, unix.EIO, unix.EROFS, unix.ENOENT, unix.ENODEV, unix.ENXIO,
		unix.ESTALE, unix.ENOTCONN, unix.EHOSTDOWN, unix.ETIMEDOUT, unix.EUCLEAN, unix.EBADMSG,
	}
	return slices.ContainsFunc(failures, func(failure error) bool { return errors.Is(err, failure) })
}

// DropPageCache makes the next reads of an image come from its storage. After a failed write, the page
// cache can hold data that the storage lacks.
func DropPageCache(ctx context.Context, path string) error {
	_, err := WithinDeadline(ctx, path, func() (struct{}, error) {
		file, err := os.Open(path)
		if err != nil {
			return struct{}{}, err
		}
		return struct{}{}, errors.Join(file.Sync(), unix.Fadvise(int(file.Fd()), 0, 0, unix.FADV_DONTNEED), file.Close())
	})
	return err
}

// DrainWrites returns nil once this host has no write to a file in flight, not even one of a killed process.
// Linux's NFS client lets a buffered read wait for all direct I/O to the same file.
func DrainWrites(ctx context.Context, path string) error {
	_, err := WithinDeadline(ctx, path, func() (struct{}, error) {
		file, err := os.OpenFile(path, os.O_RDWR, 0)
		if err != nil {
			return struct{}{}, err
		}
		_, err = file.ReadAt(make([]byte, 1), 0)
		return struct{}{}, errors.Join(err, file.Sync(), file.Close())
	})
	return err
}

// IsOnNFS reports whether path is on an NFS mount.
func IsOnNFS(ctx context.Context, path string) (bool, error) {
	return WithinDeadline(ctx, path, func() (bool, error) {
		fs, err := mounts.Statfs(path)
		return fs.IsNFS(), err
	})
}

// ErrNoAnswer means that a system call on a file has not returned in time, as on a dead disk or an
// unreachable file server.
var ErrNoAnswer = errors.New("its storage does not answer")

// runningCalls maps a path to the *runningCall that uses it.
var runningCalls sync.Map

type runningCall struct {
	began time.Time
	done  chan struct{}
}

// WithinDeadline calls do, which uses path, and returns ErrNoAnswer if ctx ends first. A system call on
// dead storage cannot be interrupted, so do then continues in the background and its result is dropped.
// Calls for one path run one at a time, so that they do not pile up. A call fails at once if the one
// before it has already hung for longer than ctx would wait.
func WithinDeadline[T any](ctx context.Context, path string, do func() (T, error)) (T, error) {
	noAnswer := func() (T, error) { return *new(T), fmt.Errorf("%s: %w", path, ErrNoAnswer) }
	var patience time.Duration
	deadline, limited := ctx.Deadline()
	if limited {
		patience = time.Until(deadline)
	}
	call := &runningCall{done: make(chan struct{})}
	for {
		call.began = time.Now()
		entry, busy := runningCalls.LoadOrStore(path, call)
		if !busy {
			break
		}
		earlier := entry.(*runningCall)
		if limited && time.Since(earlier.began) >= patience {
			return noAnswer()
		}
		select {
		case <-earlier.done:
		case <-ctx.Done():
			return noAnswer()
		}
	}
	var result T
	var failure error
	go func() {
		defer close(call.done)
		defer runningCalls.Delete(path)
		result, failure = do()
	}()
	select {
	case <-call.done:
		return result, failure
	case <-ctx.Done():
		return noAnswer()
	}
}
