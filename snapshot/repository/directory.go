package repository

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"vmctl/store/durable"
	"vmctl/store/mounts"
)

// DirectoryBackend is a Backend on a local file system, a network share or a removable disk. Its
// directories are created only by InitLayout or inside an existing repository, so nothing is written
// into an empty mount point.
type DirectoryBackend struct {
	Path string
	// ReservedFreeBytes is the number of bytes to leave free. Put returns ErrFull for a pack that would use
	// them.
	ReservedFreeBytes int64
	// ReservedBytesFor, if set, overrides ReservedFreeBytes. It returns how many bytes to leave free on a file system of
	// total bytes.
	ReservedBytesFor func(total int64) int64
	// Files lets tests intercept file operations.
	Files durable.FileSystem
}

func (d *DirectoryBackend) String() string { return d.Path }

func (d *DirectoryBackend) path(name string) (string, error) {
	name = strings.TrimSuffix(name, "/")
	if !filepath.IsLocal(name) {
		return "", fmt.Errorf("%q is outside %s", name, d.Path)
	}
	return filepath.Join(d.Path, name), nil
}

// ErrNoRepository is wrapped, beside ErrUnreachable, if a backend answers but has no header.
var ErrNoRepository = errors.New("has no repository")

// InitLayout creates the directories.
func (d *DirectoryBackend) InitLayout(ctx context.Context, directories []string) error {
	return d.do(ctx, func() error {
		for _, name := range directories {
			path, err := d.path(name)
			if err != nil {
				return err
			}
			if err := d.Files.MakeDir(path); err != nil {
				return err
			}
		}
		return nil
	})
}

// Put writes a temporary file, syncs it and renames it into place.
func (d *DirectoryBackend) Put(ctx context.Context, name string, data []byte) error {
	path, err := d.path(name)
	if err != nil {
		return err
	}
	return d.do(ctx, func() error {
		// Only pack files are subject to the free space reserve. The other files are small, and a
		// prune must be able to write them in order to free space.
		if strings.HasPrefix(name, packsDir) {
			if err := d.checkSpace(int64(len(data)), reserveOf(ctx)); err != nil {
				return err
			}
		}
		err := d.write(ctx, path, data)
		if errors.Is(err, unix.ENOTDIR) && d.removeEmptyFile(filepath.Dir(path)) {
			err = d.write(ctx, path, data)
		}
		if errors.Is(err, fs.ErrNotExist) && d.hasRepository() { // a copied repository may lack its empty directories
			if err = d.Files.MakeDir(filepath.Dir(path)); err == nil {
				err = d.write(ctx, path, data)
			}
		}
		return err
	})
}

// removeEmptyFile removes what a repair of the file system can leave of a directory, and reports whether it did.
func (d *DirectoryBackend) removeEmptyFile(path string) bool {
	info, err := os.Lstat(path)
	if err != nil || !info.Mode().IsRegular() || info.Size() > 0 || !d.hasRepository() {
		return false
	}
	return d.Files.Remove(path) == nil
}

func (d *DirectoryBackend) write(ctx context.Context, path string, data []byte) error {
	file, err := d.Files.WriteAtomic(path, func(file *durable.File) error {
		const part = 1 << 20
		for rest := data; len(rest) > 0; rest = rest[min(part, len(rest)):] {
			if err := ctx.Err(); err != nil {
				return err
			}
			if _, err := file.Write(rest[:min(part, len(rest))]); err != nil {
				return err
			}
		}
		return errors.Join(file.Sync(), ctx.Err()) // a cancelled Put must not create the file later
	})
	if err != nil {
		return err
	}
	return errors.Join(file.Close(), d.Files.SyncDir(filepath.Dir(path)))
}

// hasRepository reports whether the repository's header file or its backup copy exists. It tells a
// repository from the empty mount point of an unmounted disk.
func (d *DirectoryBackend) hasRepository() bool {
	_, err := os.Stat(filepath.Join(d.Path, headerFile))
	if err != nil {
		_, err = os.Stat(filepath.Join(d.Path, headerCopyFile))
	}
	return err == nil
}

// checkSpace returns ErrFull if length more bytes would use the reserved free space.
func (d *DirectoryBackend) checkSpace(length, extraReserve int64) error {
	if d.ReservedFreeBytes <= 0 && d.ReservedBytesFor == nil && extraReserve <= 0 {
		return nil
	}
	space, err := mounts.Statfs(d.Path)
	if err != nil {
		return err
	}
	reserved := d.ReservedFreeBytes
	if d.ReservedBytesFor != nil {
		reserved = d.ReservedBytesFor(space.Total)
	}
	reserved += extraReserve
	if space.Free-length < reserved {
		return fmt.Errorf("%w in %s: %d MiB are free, and %d MiB are reserved", ErrFull, d.Path, space.Free>>20, reserved>>20)
	}
	return nil
}

// Get reads a range of a file.
func (d *DirectoryBackend) Get(ctx context.Context, name string, offset, length int64) ([]byte, error) {
	path, err := d.path(name)
	if err != nil {
		return nil, err
	}
	var data []byte // not a named result: the goroutine may outlive Get
	err = d.do(ctx, func() error {
		file, err := os.Open(path)
		if err != nil {
			return err
		}
		defer file.Close()
		if ctx.Value(withoutPageCacheKey{}) != nil {
			_ = unix.Fadvise(int(file.Fd()), 0, 0, unix.FADV_DONTNEED) // unlike O_DIRECT, this does no harm where it is not supported
		}
		info, err := file.Stat()
		if err != nil {
			return err
		}
		read := make([]byte, max(0, min(length, info.Size()-offset)))
		n, err := file.ReadAt(read, offset)
		if err != nil && !errors.Is(err, io.EOF) {
			return err
		}
		data = read[:n]
		return nil
	})
	if err != nil {
		return nil, err
	}
	return data, nil
}

// List calls the callback for every regular file below prefix. It fails on a symbolic link that is
// named like a repository file or pack directory. If List skipped such a link, a prune would not
// see the files behind it, and would delete the data that they reference.
func (d *DirectoryBackend) List(ctx context.Context, prefix string, visit func(name string, size int64) error) error {
	root, err := d.path(prefix)
	if err != nil {
		return err
	}
	type file struct {
		name string
		size int64
	}
	var files []file
	root += "/" // follow root if it is a symbolic link
	if err := d.do(ctx, func() error {
		var found []file
		err := filepath.WalkDir(root, func(path string, entry fs.DirEntry, err error) error {
			if path == root && errors.Is(err, fs.ErrNotExist) && d.hasRepository() {
				return nil
			}
			if err == nil {
				err = ctx.Err()
			}
			if err == nil && entry.Type() == fs.ModeSymlink && (isValidID(entry.Name()) || len(entry.Name()) == 1) {
				err = fmt.Errorf("%s is a symbolic link: replace it with the file or directory that it points to", path)
			}
			if err != nil || !entry.Type().IsRegular() {
				return err
			}
			name, err := filepath.Rel(d.Path, path)
			if err != nil {
				return err
			}
			if isListedWithoutSizes(prefix) {
				found = append(found, file{name: name})
				return nil
			}
			info, err := entry.Info()
			if errors.Is(err, fs.ErrNotExist) {
				return nil // removed concurrently
			}
			if err != nil {
				return err
			}
			found = append(found, file{name, info.Size()})
			return nil
		})
		files = found
		return err
	}); err != nil {
		return err
	}
	for _, f := range files {
		if err := visit(f.name, f.size); err != nil {
			return err
		}
	}
	return nil
}

// Remove removes a file durably.
func (d *DirectoryBackend) Remove(ctx context.Context, name string) error {
	path, err := d.path(name)
	if err != nil {
		return err
	}
	err = d.do(ctx, func() error {
		if err := d.Files.Remove(path); err != nil {
			return err
		}
		return d.Files.SyncDir(filepath.Dir(path))
	})
	if errors.Is(err, ErrNotFound) {
		return nil
	}
	return err
}

// cancelGracePeriod is how long a DirectoryBackend operation still waits for its system calls after
// the context is done.
const cancelGracePeriod = 5 * time.Second

// do runs a function that makes file system calls in a goroutine, so that the caller can return
// even if a system call hangs on an unresponsive network share. An abandoned call that completes
// later is harmless.
func (d *DirectoryBackend) do(ctx context.Context, calls func() error) error {
	if err := ctx.Err(); err != nil {
		return err
	}
	done := make(chan error, 1)
	go func() { done <- calls() }()
	select {
	case err := <-done:
		return d.translateError(err)
	case <-ctx.Done():
	}
	select {
	case err := <-done:
		return d.translateError(err)
	case <-time.After(cancelGracePeriod):
		return fmt.Errorf("%w: %s does not answer: %w", ErrUnreachable, d.Path, ctx.Err())
	}
}

// translateError maps a system error to this package's errors.
func (d *DirectoryBackend) translateError(err error) error {
	if err == nil {
		return nil
	}
	for _, errno := range []unix.Errno{unix.ENOSPC, unix.EDQUOT} {
		if errors.Is(err, errno) {
			return fmt.Errorf("%w in %s: %w", ErrFull, d.Path, err)
		}
	}
	for _, errno := range []unix.Errno{unix.ESTALE, unix.ENODEV, unix.ENOTCONN, unix.ETIMEDOUT, unix.EHOSTDOWN, unix.ENXIO} {
		if errors.Is(err, errno) {
			return fmt.Errorf("%w: %w", ErrUnreachable, err)
		}
	}
	isBelowFile := errors.Is(err, unix.ENOTDIR) && d.hasRepository()
	if !errors.Is(err, fs.ErrNotExist) && !isBelowFile {
		return err
	}
	if !d.hasRepository() {
		return fmt.Errorf("%w: %s %w; is the disk or share mounted?", ErrUnreachable, d.Path, ErrNoRepository)
	}
	return fmt.Errorf("%w: %w", ErrNotFound, err)
}
