package disk

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"time"

	"golang.org/x/sys/unix"
)

// Sync fsyncs an image, including its size. If a guest has the image open, this covers whatever
// QEMU has written to the file.
func Sync(path string) error {
	file, err := os.OpenFile(path, os.O_RDWR, 0)
	if err != nil {
		return fmt.Errorf("sync disk: %w", err)
	}
	if err := errors.Join(file.Sync(), file.Close()); err != nil {
		return fmt.Errorf("sync disk %s: %w", path, err)
	}
	return nil
}

// Preallocate allocates space for bytes [from, to) of a raw image without changing its size.
func Preallocate(path string, from, to int64) error {
	file, err := os.OpenFile(path, os.O_RDWR, 0)
	if err != nil {
		return fmt.Errorf("preallocate disk: %w", err)
	}
	err = unix.Fallocate(int(file.Fd()), unix.FALLOC_FL_KEEP_SIZE, from, to-from)
	if err = errors.Join(err, file.Close()); err != nil {
		return fmt.Errorf("preallocate %d bytes for disk %s: %w", to-from, path, err)
	}
	return nil
}

// CheckMaxFileSize returns ErrTooLarge if the file system of path cannot hold a file of size bytes,
// regardless of free space. It tests that with an O_TMPFILE file, which leaves no trace, and
// returns nil if it cannot create one.
func CheckMaxFileSize(path string, size int64) error {
	real, err := filepath.EvalSymlinks(path)
	if err != nil {
		return fmt.Errorf("check the file system of %s: %w", path, err)
	}
	file, err := os.OpenFile(filepath.Dir(real), unix.O_TMPFILE|os.O_RDWR, 0o600)
	if err != nil {
		return nil
	}
	defer file.Close()
	if errors.Is(file.Truncate(size), unix.EFBIG) {
		return fmt.Errorf("%w: %d bytes", ErrTooLarge, size)
	}
	return nil
}

// TmpfsSize returns the size of the tmpfs that path is on. It fails for an unlimited tmpfs and for
// any other file system.
func TmpfsSize(path string) (int64, error) {
	var stat unix.Statfs_t
	if err := unix.Statfs(path, &stat); err != nil {
		return 0, fmt.Errorf("get the size of the file system of %s: %w", path, err)
	}
	if stat.Type != unix.TMPFS_MAGIC || stat.Blocks == 0 {
		return 0, fmt.Errorf("get the size of the file system of %s: it is not a tmpfs, or has no size limit", path)
	}
	return int64(stat.Blocks) * stat.Bsize, nil
}

// FreeSpace returns the free bytes on the file system of path.
func FreeSpace(path string) (int64, error) {
	free, _, err := FileSystemSpace(path)
	return free, err
}

// FileSystemSpace returns the free and total bytes of the file system of path.
func FileSystemSpace(path string) (free, total int64, err error) {
	var stat unix.Statfs_t
	if err := unix.Statfs(path, &stat); err != nil {
		return 0, 0, fmt.Errorf("get the free space for %s: %w", path, err)
	}
	return int64(stat.Bavail) * stat.Bsize, int64(stat.Blocks) * stat.Bsize, nil
}

// OnSameFileSystem reports whether two paths are known to be on the same file system, and so share
// its free space.
func OnSameFileSystem(one, other string) bool {
	var a, b unix.Stat_t
	return unix.Stat(one, &a) == nil && unix.Stat(other, &b) == nil && a.Dev == b.Dev
}

// AllocatedBytes returns the space that a file occupies on its file system.
func AllocatedBytes(path string) (int64, error) {
	var stat unix.Stat_t
	if err := unix.Stat(path, &stat); err != nil {
		return 0, fmt.Errorf("stat disk %s: %w", path, err)
	}
	return stat.Blocks * 512, nil
}

// DirSpace is the space of the file system that holds Dir, in bytes.
type DirSpace struct {
	Dir         string
	Free, Total int64
}

// SpaceByFileSystem returns the space of each distinct file system of dirs, under the first of its
// directories. It skips directories that are missing, or whose storage does not answer within timeout.
func SpaceByFileSystem(ctx context.Context, dirs []string, timeout time.Duration) (list []DirSpace) {
	type measured struct {
		DirSpace
		device uint64
	}
	seenDirs, seenDevices := map[string]bool{}, map[uint64]bool{}
	for _, dir := range dirs {
		if seenDirs[dir] {
			continue
		}
		seenDirs[dir] = true
		ctx, cancel := context.WithTimeout(ctx, timeout)
		found, err := WithinDeadline(ctx, dir, func() (measured, error) {
			var stat unix.Stat_t
			free, total, err := FileSystemSpace(dir)
			err = errors.Join(err, unix.Stat(dir, &stat))
			return measured{DirSpace{dir, free, total}, stat.Dev}, err
		})
		if cancel(); err == nil && !seenDevices[found.device] {
			seenDevices[found.device], list = true, append(list, found.DirSpace)
		}
	}
	return list
}

// OneDirPerFileSystem returns the first of dirs on each distinct file system. Missing directories are
// skipped.
func OneDirPerFileSystem(dirs []string) (first []string) {
	seen := map[uint64]bool{}
	for _, dir := range dirs {
		var stat unix.Stat_t
		if unix.Stat(dir, &stat) == nil && !seen[stat.Dev] {
			seen[stat.Dev], first = true, append(first, dir)
		}
	}
	return first
}
