package disk

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"syscall"
	"unsafe"

	"golang.org/x/sys/unix"

	"vmctl/store/sparse"
)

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

// IsSameImage reports whether a and b are the same file, or nodes of the same block device.
func IsSameImage(a, b fs.FileInfo) bool {
	if a.Mode().Type() == fs.ModeDevice && b.Mode().Type() == fs.ModeDevice {
		return a.Sys().(*syscall.Stat_t).Rdev == b.Sys().(*syscall.Stat_t).Rdev
	}
	return os.SameFile(a, b)
}
