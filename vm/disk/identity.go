package disk

import (
	"fmt"
	"io/fs"
	"os"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

// minStampAge is how long a file must be unchanged before InodeChangeStamp trusts its timestamps.
// File system timestamps are coarse, so a second change within the same tick would go unnoticed.
const minStampAge = 2 * time.Second

// InodeChangeStamp returns a string that differs after every change to a file. It returns "" if that
// cannot be guaranteed, because the file changed too recently or stat failed.
func InodeChangeStamp(path string) string { return changeStampAt(path, time.Now()) }

func changeStampAt(path string, now time.Time) string {
	info, err := os.Stat(path)
	if err != nil || IsDevice(path) {
		return ""
	}
	stat, ok := info.Sys().(*syscall.Stat_t)
	if !ok {
		return ""
	}
	changed := time.Unix(stat.Ctim.Unix())
	if now.Sub(changed) < minStampAge || now.Sub(info.ModTime()) < minStampAge {
		return ""
	}
	return fmt.Sprintf("%d %d %d %d", stat.Ino, stat.Size, info.ModTime().UnixNano(), changed.UnixNano())
}

// IsSameImage reports whether a and b are the same file, or nodes of the same block device.
func IsSameImage(a, b fs.FileInfo) bool {
	if a.Mode().Type() == fs.ModeDevice && b.Mode().Type() == fs.ModeDevice {
		return a.Sys().(*syscall.Stat_t).Rdev == b.Sys().(*syscall.Stat_t).Rdev
	}
	return os.SameFile(a, b)
}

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
