package disk

import (
	"bytes"
	"crypto/rand"
	"errors"
	"os"

	"golang.org/x/sys/unix"
)

// TruncationWatch notices that an open image file was cut short, even if later writes have extended it again.
//
// For that it keeps a mark in a private mapping of the file's last page. Linux discards such a page when the file is
// truncated before it, but neither for a write nor for a punched hole. The file itself never sees the mark.
type TruncationWatch struct {
	path   string
	file   os.FileInfo
	length int64  // that the file is known to have had
	mark   []byte // random, so that no file contains it
	page   []byte // nil if only the length is watched
}

// WatchTruncation returns a watch for the file that has the given path and identity. It must be closed.
func WatchTruncation(path string, file os.FileInfo) *TruncationWatch {
	return &TruncationWatch{path: path, file: file, mark: []byte(rand.Text())}
}

// Watches reports whether file is the watched one.
func (w *TruncationWatch) Watches(file os.FileInfo) bool { return os.SameFile(w.file, file) }

// WasCut reports whether the file, whose present length is given, has lost bytes that an earlier call has seen. It
// begins to watch further bytes up to the offset used.
func (w *TruncationWatch) WasCut(length, used int64) bool {
	if length < w.length || w.hasLostMark() {
		return true
	}
	length = min(length, used)
	if length <= w.length {
		return false
	}

	page := w.markPageAt(length - 1)
	isCut := w.hasLostMark() // while the new mark was being set
	w.Close()
	w.length, w.page = length, page
	return isCut
}

// Close lets go of the file.
func (w *TruncationWatch) Close() {
	if w.page != nil {
		_ = unix.Munmap(w.page) // it fails only for a range that is not mapped
		w.page = nil
	}
}

// markPageAt returns the marked page that contains an offset, or nil if that is impossible.
func (w *TruncationWatch) markPageAt(offset int64) []byte {
	file, err := os.Open(w.path)
	if err != nil {
		return nil
	}
	defer file.Close()
	info, err := file.Stat()
	if err != nil || !w.Watches(info) || !keepsPrivatePages(file) {
		return nil
	}

	size := os.Getpagesize()
	page, err := unix.Mmap(int(file.Fd()), offset-offset%int64(size), size, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_PRIVATE)
	if err != nil {
		return nil
	}
	_ = unix.Madvise(page, unix.MADV_RANDOM) // only saves the readahead
	if copyInKernel(page, w.mark) != nil {
		_ = unix.Munmap(page)
		return nil
	}
	return page
}

func (w *TruncationWatch) hasLostMark() bool {
	if w.page == nil {
		return false
	}

	found := make([]byte, len(w.mark))
	err := copyInKernel(found, w.page[:len(w.mark)])
	if err != nil {
		return errors.Is(err, unix.EFAULT)
	}
	return !bytes.Equal(found, w.mark)
}

// keepsPrivatePages reports whether the file system is known to discard private pages only for a truncation. Others may
// do so whenever they distrust their cache.
func keepsPrivatePages(file *os.File) bool {
	var mount unix.Statfs_t
	if unix.Fstatfs(int(file.Fd()), &mount) != nil {
		return false
	}

	switch uint32(mount.Type) {
	case unix.EXT4_SUPER_MAGIC, unix.XFS_SUPER_MAGIC, unix.BTRFS_SUPER_MAGIC, unix.TMPFS_MAGIC:
		return true
	}
	return false
}

// copyInKernel copies a few bytes through a pipe. A direct access to a mapped file could raise SIGBUS, or hang with its
// drive, where it would block the garbage collector.
func copyInKernel(to, from []byte) error {
	var pipe [2]int
	err := unix.Pipe2(pipe[:], unix.O_CLOEXEC|unix.O_NONBLOCK)
	if err != nil {
		return err
	}
	defer unix.Close(pipe[0])
	defer unix.Close(pipe[1])

	_, err = unix.Write(pipe[1], from)
	if err != nil {
		return err
	}
	_, err = unix.Read(pipe[0], to[:len(from)])
	return err
}
