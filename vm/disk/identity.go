package disk

import (
	"cmp"
	"fmt"
	"io/fs"
	"os"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"vmctl/store/mounts"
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

// WatchForWriters returns a function that fails if the image has been modified since, or if one of QEMU's programs has it open for
// writing. Unlike a lock, it keeps nobody out.
func WatchForWriters(path string) (check func() error) {
	stamp := func() string {
		return fmt.Sprint(changeStampAt(path, time.Now().AddDate(100, 0, 0)), SectorsChanged(path))
	}
	before := stamp()
	return func() error {
		if hasWriter(path) || stamp() != before {
			return fmt.Errorf("%w: another program writes to %s; try again when it has ended", errInUse, path)
		}
		return nil
	}
}

func hasWriter(path string) bool {
	file, err := os.Open(path)
	if err != nil {
		return false
	}
	defer file.Close()
	const writePermission = 101 // the byte that QEMU locks
	lock := unix.Flock_t{Type: unix.F_WRLCK, Start: writePermission, Len: 1}
	return unix.FcntlFlock(file.Fd(), unix.F_OFD_GETLK, &lock) == nil && lock.Type != unix.F_UNLCK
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
	var mount unix.Statfs_t
	if unix.Statfs(path, &mount) == nil && uint32(mount.Type) == unix.BTRFS_SUPER_MAGIC { // the replay of its log can change a birth time
		return cmp.Or(mounts.InodeOf(path), BirthID(path))
	}
	return BirthID(path)
}

// BirthID returns a file's inode number and birth time, which release 0.3.0 has stored as its FileID on Btrfs too.
func BirthID(path string) string {
	var info unix.Statx_t
	if err := unix.Statx(unix.AT_FDCWD, path, 0, unix.STATX_INO|unix.STATX_BTIME, &info); err != nil || info.Mask&unix.STATX_BTIME == 0 {
		return ""
	}
	return fmt.Sprintf("%d %d.%09d", info.Ino, info.Btime.Sec, info.Btime.Nsec)
}
