package disk

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"unsafe"

	"golang.org/x/sys/unix"

	"vmctl/store/sparse"
)

// CopySparse copies the first size bytes of a raw image to an empty file, skipping holes. It refuses
// a copy that would leave less than 2% of the target file system free.
func CopySparse(ctx context.Context, sourcePath string, target *os.File, size int64, progress func(done, total int64)) error {
	total, err := AllocatedBytes(sourcePath)
	if err != nil {
		return err
	}
	if free, capacity, err := FileSystemSpace(filepath.Dir(target.Name())); err == nil && free-capacity/50 < total {
		return fmt.Errorf("the copy needs %d MiB, and %d MiB are free: %w", total>>20, free>>20, unix.ENOSPC)
	}
	source, err := os.Open(sourcePath)
	if err != nil {
		return err
	}
	defer source.Close()
	if IsDevice(sourcePath) { // a device does not report its holes
		return copyDifferences(ctx, source, target, size, progress)
	}
	buf := make([]byte, 4<<20)
	for at, done := int64(0), int64(0); ; {
		var end int64
		if at, err = sparse.NextData(int(source.Fd()), at); err == io.EOF || err == nil && at >= size {
			return nil
		} else if err == nil {
			end, err = sparse.NextHole(int(source.Fd()), at)
		}
		if err != nil {
			return &fs.PathError{Op: "seek", Path: sourcePath, Err: err}
		}
		for end = min(end, size); at < end && err == nil; {
			part := buf[:min(int64(len(buf)), end-at)]
			if _, err = source.ReadAt(part, at); err == nil || err == io.EOF {
				_, err = target.WriteAt(part, at)
			}
			at, done, err = at+int64(len(part)), done+int64(len(part)), errors.Join(err, context.Cause(ctx))
			progress(min(done, total), total)
		}
		if err != nil {
			return err
		}
	}
}

// Discard frees the space of a range of a raw image or a block device, whose content is undefined
// afterwards. It skips holes, and passes each other part to before first. Storage that cannot free
// space is no error.
func Discard(image *os.File, off, length int64, before func(off, length int64) error) error {
	info, err := image.Stat()
	if err != nil {
		return err
	}
	fd, free := int(image.Fd()), DiscardOnDevice
	if info.Mode().IsRegular() {
		free = sparse.PunchHole
	}
	for end := off + length; off < end; {
		from, to := off, end
		if info.Mode().IsRegular() {
			if from, err = sparse.NextData(fd, off); err == io.EOF || err == nil && from >= end {
				return nil
			} else if err == nil {
				to, err = sparse.NextHole(fd, from)
			}
			if err != nil {
				return fmt.Errorf("find the data in %s: %w", image.Name(), err)
			}
		}
		if off = max(min(to, end), from+1); to == from { // another discard has just freed it
			continue
		}
		if err := before(from, off-from); err != nil {
			return err
		}
		if err := free(fd, from, off-from); errors.Is(err, unix.EOPNOTSUPP) {
			return nil
		} else if err != nil {
			return fmt.Errorf("discard %d bytes at %d of %s: %w", off-from, from, image.Name(), err)
		}
	}
	return nil
}

// DiscardOnDevice discards a range of a block device (BLKDISCARD). Thin volumes free space only this
// way, because they cannot punch holes.
func DiscardOnDevice(fd int, off, length int64) error {
	span := [2]uint64{uint64(off), uint64(length)}
	if _, _, errno := unix.Syscall(unix.SYS_IOCTL, uintptr(fd), unix.BLKDISCARD, uintptr(unsafe.Pointer(&span))); errno != 0 {
		return errno
	}
	return nil
}
