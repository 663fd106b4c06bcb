package mounts

import (
	"errors"
	"os"
	"path/filepath"

	"golang.org/x/sys/unix"
)

// HasFscrypt reports whether fscrypt encrypts a file, or the files in a directory.
func HasFscrypt(path string) bool {
	var stat unix.Statx_t
	return unix.Statx(unix.AT_FDCWD, path, 0, 0, &stat) == nil && stat.Attributes&unix.STATX_ATTR_ENCRYPTED != 0
}

// LockedDir returns the fscrypt directory at or above path whose key is absent, or "". Every file in such a directory
// seems not to exist.
func LockedDir(path string) string {
	dir, _ := Resolve(path)
	if !HasFscrypt(dir) {
		return ""
	}
	// Unlike the ioctl for a key's status, an unnamed file also works with the keyrings of version 1 policies.
	fd, err := unix.Open(dir, unix.O_TMPFILE|unix.O_WRONLY|unix.O_CLOEXEC, 0o600)
	if err == nil {
		_ = unix.Close(fd)
	}
	if errors.Is(err, unix.ENOKEY) {
		return dir
	}
	return ""
}

// Resolve follows the symbolic links in a path, even those whose target is missing. It returns the absolute part that
// exists, and the rest.
func Resolve(path string) (existing, rest string) {
	const maxLinks = 40
	path, _ = filepath.Abs(path)
	for links := 0; path != filepath.Dir(path); {
		if resolved, err := filepath.EvalSymlinks(path); err == nil {
			return resolved, rest
		}
		target, err := os.Readlink(path)
		if err != nil || links == maxLinks {
			path, rest = filepath.Dir(path), filepath.Join(filepath.Base(path), rest)
			continue
		}
		if parent, _ := filepath.EvalSymlinks(filepath.Dir(path)); !filepath.IsAbs(target) {
			target = filepath.Join(parent, target)
		}
		path, links = filepath.Clean(target), links+1
	}
	return path, rest
}
