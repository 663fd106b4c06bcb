package disk

import (
	"fmt"

	"golang.org/x/sys/unix"
)

// FileID returns an identifier that changes when another file replaces path, but survives writes
// and reboots. Inode numbers are reused, so FileID returns "" if the file system does not record
// birth times.
func FileID(path string) string {
	if IsDevice(path) {
		return DeviceID(path)
	}
	var info unix.Statx_t
	if err := unix.Statx(unix.AT_FDCWD, path, 0, unix.STATX_INO|unix.STATX_BTIME, &info); err != nil || info.Mask&unix.STATX_BTIME == 0 {
		return ""
	}
	return fmt.Sprintf("%d %d.%09d", info.Ino, info.Btime.Sec, info.Btime.Nsec)
}
