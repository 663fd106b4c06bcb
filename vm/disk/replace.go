package disk

import (
	"bytes"
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

// maxLinks limits a chain of symbolic links, which also stops loops.
const maxLinks = 40

// FollowSymlinks follows symbolic links from path and returns the final path, even if that file is
// missing. A caller that replaces a disk file uses the returned path, so that a user's symbolic
// link stays intact.
func FollowSymlinks(path string) string {
	for range maxLinks {
		next, err := os.Readlink(path)
		if err != nil || IsDevice(path) { // only the link to a device is stable
			break
		}
		if !filepath.IsAbs(next) {
			dir, err := filepath.EvalSymlinks(filepath.Dir(path))
			if err != nil {
				break
			}
			next = filepath.Join(dir, next)
		}
		path = next
	}
	return path
}

// SizeAndMtimeStamp returns a file's size and modification time as a string, which changes when the
// file is written, or "" if stat fails. Unlike InodeChangeStamp, the string survives renames, new
// hard links and permission changes.
func SizeAndMtimeStamp(path string) string {
	info, err := os.Stat(path)
	if err != nil {
		return ""
	}
	if IsDevice(path) {
		return fmt.Sprint(DeviceID(path), " ", SectorsChanged(path))
	}
	return fmt.Sprintf("%d %d", info.Size(), info.ModTime().UnixNano())
}

// IsMissing reports whether path is known not to exist.
func IsMissing(path string) bool {
	if IsRBD(path) {
		ctx, cancel := context.WithTimeout(context.Background(), volumeQueryTimeout)
		defer cancel()
		return errors.Is(ProbeImage(ctx, path, false), os.ErrNotExist)
	}
	_, err := os.Stat(path)
	return errors.Is(err, os.ErrNotExist)
}

// UnusedPath returns path, with a number appended if a file of that name exists.
func UnusedPath(path string) string {
	if IsRBD(path) {
		return fmt.Sprint(path, "-", time.Now().UnixMilli())
	}
	name := path
	for n := 2; ; n++ {
		if _, err := os.Lstat(name); err != nil {
			return name
		}
		name = fmt.Sprintf("%s-%d", path, n)
	}
}

// DurableRenameNoReplace atomically and durably renames a file or directory. It fails with
// os.ErrExist if the new name is taken.
func DurableRenameNoReplace(from, to string) error {
	switch err := unix.Renameat2(unix.AT_FDCWD, from, unix.AT_FDCWD, to, unix.RENAME_NOREPLACE); {
	case errors.Is(err, unix.EEXIST):
		return &os.LinkError{Op: "rename", Old: from, New: to, Err: os.ErrExist}
	// The file system may lack RENAME_NOREPLACE. If the error has another cause, the fallback
	// reports it too.
	case err != nil:
		if err := renameIfAbsent(from, to); err != nil {
			return err
		}
	}
	return SyncDirectory(filepath.Dir(to))
}

// renameIfAbsent is the fallback for file systems without RENAME_NOREPLACE, such as NFS. It renames
// only if the new name is known to be free, but cannot see a file that appears after that check.
//
// Emulating RENAME_NOREPLACE with link and unlink would be worse. A crash between the two calls
// leaves one file under both names. If a disk was renamed to preserve its content, a later write to
// the old name would then destroy that content.
func renameIfAbsent(from, to string) error {
	_, err := os.Lstat(to)
	if errors.Is(err, os.ErrNotExist) {
		return os.Rename(from, to)
	}
	return &os.LinkError{Op: "rename", Old: from, New: to, Err: cmp.Or(err, os.ErrExist)}
}

// DurableReplace durably renames the file at stagedPath over path. It can be repeated after a crash.
func DurableReplace(stagedPath, path string) error {
	if store := storeOf(path); store != nil {
		ctx, cancel := context.WithTimeout(context.Background(), volumeChangeTimeout)
		defer cancel()
		return store.replace(ctx, stagedPath, path)
	}
	if IsHostDevice(path) {
		return moveOntoDevice(stagedPath, path)
	}
	if !IsMissing(stagedPath) || IsMissing(path) {
		if err := os.Rename(stagedPath, path); err != nil {
			return fmt.Errorf("replace disk %s: %w", path, err)
		}
	}
	return SyncDirectory(filepath.Dir(path))
}

// CheckNotMountPoint fails if path is a mount point, which a rename cannot replace.
func CheckNotMountPoint(path string) error {
	var stat unix.Statx_t
	if unix.Statx(unix.AT_FDCWD, path, 0, 0, &stat) == nil && stat.Attributes&unix.STATX_ATTR_MOUNT_ROOT != 0 {
		return fmt.Errorf("%s is a mount point, so it cannot be replaced: mount its directory instead", path)
	}
	return nil
}

// CopyPermissions copies the owner, mode, ACL and SELinux label from one file to another. It does
// nothing if from does not exist.
func CopyPermissions(from, to string) error {
	old, err := os.Stat(from)
	if errors.Is(err, os.ErrNotExist) || IsDevice(from) {
		return nil
	}
	now, statErr := os.Stat(to)
	if err = errors.Join(err, statErr); err != nil {
		return err
	}
	// Only what differs is set, because some file systems have fixed owners and modes.
	if a, b := old.Sys().(*syscall.Stat_t), now.Sys().(*syscall.Stat_t); a.Uid != b.Uid || a.Gid != b.Gid {
		err = os.Chown(to, int(a.Uid), int(a.Gid))
	}
	if old.Mode() != now.Mode() {
		err = errors.Join(err, os.Chmod(to, old.Mode().Perm()))
	}
	value := make([]byte, 64<<10)
	for _, name := range []string{"system.posix_acl_access", "security.selinux"} {
		if n, getErr := unix.Getxattr(from, name, value); getErr == nil {
			err = errors.Join(err, unix.Setxattr(to, name, value[:n], 0))
		}
	}
	if err != nil {
		return fmt.Errorf("give %s the owner and permissions of %s: %w", to, from, err)
	}
	return nil
}

// Offsets in the header of a qcow2 image.
const qcow2SizeOffset, qcow2SnapshotCountOffset, qcow2PrefixLength = 24, 60, 64

// readQcow2Prefix returns the start of a qcow2 image, or nil for any other file.
func readQcow2Prefix(path string) []byte {
	file, err := os.Open(path)
	if err != nil {
		return nil
	}
	defer file.Close()
	header := make([]byte, qcow2PrefixLength)
	if _, err := io.ReadFull(file, header); err != nil || !bytes.HasPrefix(header, []byte(qcow2Magic)) {
		return nil
	}
	return header
}

// HasInternalSnapshots reports whether an image has internal qcow2 snapshots, which are lost when
// the disk is copied.
func HasInternalSnapshots(path, format string) bool {
	if format == "raw" {
		return false
	}
	header := readQcow2Prefix(path)
	return header != nil && binary.BigEndian.Uint32(header[qcow2SnapshotCountOffset:]) > 0
}

// BackingOrDataFile returns the backing file or external data file that an image refers to, or "".
func BackingOrDataFile(path, format string) string {
	if format == "raw" {
		return ""
	}
	n, _ := readQcow2Refs(path)
	if n.backing != "" {
		return n.backing
	}
	return n.dataFile
}

// VirtualSize returns the size that a guest sees, or 0 if it is unknown. It does not run qemu-img.
func VirtualSize(path, format string) int64 {
	if format == "raw" {
		if size, err := RawSize(path); err == nil {
			return size
		}
	} else if header := readQcow2Prefix(path); header != nil {
		return max(0, int64(binary.BigEndian.Uint64(header[qcow2SizeOffset:])))
	}
	return 0
}
