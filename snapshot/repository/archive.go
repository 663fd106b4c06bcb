package repository

import (
	"archive/tar"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"time"

	"golang.org/x/sys/unix"

	"vmctl/store/durable"
	"vmctl/store/mounts"
)

const (
	// partialSuffix ends the name of an unfinished archive.
	partialSuffix = ".part"
	// noticePrefix is the directory of the files through which processes coordinate, such as lock
	// files. An archive keeps these files in memory and does not write them to the tar file.
	noticePrefix = "work/"
	// maxArchiveEntries limits the number of files in an archive. An archive of 1 TiB has far
	// fewer.
	maxArchiveEntries = 1 << 20
	tarBlockSize      = 512
)

// introduction is the name of the first file in an archive. It explains to a human reader what the
// archive is.
const introduction = "introduction.txt"

// ErrNotArchive means that a file is not a vmctl export archive.
var ErrNotArchive = errors.New("not a guest exported by vmctl")

// ErrPartialExists means that a file which may not be overwritten has the name of the unfinished export.
var ErrPartialExists = errors.New("already exists, and is not an export that can be resumed")

// TarArchive is a Backend that stores all files of a repository in a single tar file, to export a
// guest.
type TarArchive struct {
	// ReservedBytesFor, if set, returns how many bytes to leave free on a file system of total bytes.
	ReservedBytesFor func(total int64) int64

	path string
	file *os.File

	mu       sync.Mutex
	end      int64 // offset of the next entry
	entries  map[string]archiveEntry
	notices  map[string][]byte
	readOnly bool // the archive is complete
}

type archiveEntry struct{ at, size int64 }

var _ Backend = (*TarArchive)(nil)

// CreateArchive creates an archive whose first entry is the given introduction for human readers.
// If an unfinished archive for the same path has the same introduction, it is resumed.
// CreateArchive fails if path exists, or if another kind of file has the unfinished archive's name.
func CreateArchive(path, introText string) (*TarArchive, error) {
	if _, err := os.Lstat(path); !errors.Is(err, fs.ErrNotExist) {
		if err == nil {
			err = fs.ErrExist
		}
		return nil, fmt.Errorf("write %s: %w", path, err)
	}
	file, err := os.OpenFile(path+partialSuffix, os.O_RDWR|os.O_CREATE|unix.O_NOFOLLOW, 0o600)
	if err != nil {
		return nil, err
	}
	durable.BypassNFSCache(file)
	f := newArchive(path, file)
	if err := f.resume(introText); err != nil {
		return nil, errors.Join(fmt.Errorf("write %s: %w", path, err), file.Close())
	}
	return f, nil
}

// OpenArchive opens a complete archive for reading.
func OpenArchive(path string) (*TarArchive, error) {
	file, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	f := newArchive(path, file)
	f.readOnly = true
	if err := f.loadEntries(); err != nil {
		return nil, errors.Join(fmt.Errorf("read %s: %w", path, err), file.Close())
	}
	return f, nil
}

func newArchive(path string, file *os.File) *TarArchive {
	return &TarArchive{path: path, file: file, entries: map[string]archiveEntry{}, notices: map[string][]byte{}}
}

// resume locks an unfinished archive and keeps all its entries except the last, which a power
// failure may have corrupted.
func (f *TarArchive) resume(text string) error {
	if err := unix.Flock(int(f.file.Fd()), unix.LOCK_EX|unix.LOCK_NB); err != nil {
		return fmt.Errorf("another process is writing %s: %w", f.path+partialSuffix, err)
	}
	info, err := f.file.Stat()
	if err != nil {
		return err
	}
	var last, end int64
	err = f.scanEntries(func(_ string, e archiveEntry, headerOffset int64) { last, end = headerOffset, e.at+padded(e.size) })
	finished := err == nil && info.Size() == end+2*tarBlockSize
	if !info.Mode().IsRegular() || info.Size() > 0 && (finished || !f.startsLikeArchive()) {
		return fmt.Errorf("%s %w", f.path+partialSuffix, ErrPartialExists)
	}
	if errors.Is(err, ErrDamaged) { // truncated within an entry
		err = nil
	}
	if err != nil || last == 0 || !f.hasIntroduction(text) { // unusable, or another guest's export
		f.entries, last = map[string]archiveEntry{}, 0
	}
	for name, e := range f.entries {
		if e.at > last {
			delete(f.entries, name)
		}
	}
	if err := f.file.Truncate(last); err != nil {
		return err
	}
	if f.end = last; last > 0 {
		return nil
	}
	return f.append(introduction, []byte(text))
}

// startsLikeArchive reports whether the file begins with the header that vmctl gives an introduction.
func (f *TarArchive) startsLikeArchive() bool {
	header, err := tar.NewReader(io.NewSectionReader(f.file, 0, tarBlockSize)).Next()
	return err == nil && header.Name == introduction && header.ModTime.Unix() == 0
}

// hasIntroduction reports whether the archive's introduction equals text.
func (f *TarArchive) hasIntroduction(text string) bool {
	e := f.entries[introduction]
	if e.size != int64(len(text)) {
		return false
	}
	stored := make([]byte, e.size)
	_, err := f.file.ReadAt(stored, e.at)
	return err == nil && string(stored) == text
}

// loadEntries reads the entry list of a complete archive and checks that the file is not truncated.
func (f *TarArchive) loadEntries() error {
	info, err := f.file.Stat()
	if err != nil {
		return err
	}
	if !info.Mode().IsRegular() {
		return errors.New("not a regular file")
	}
	minSize := int64(0)
	if err := f.scanEntries(func(_ string, e archiveEntry, _ int64) { minSize = e.at + padded(e.size) + 2*tarBlockSize }); err != nil {
		return err
	}
	if len(f.entries) == 0 || f.entries[introduction].at != tarBlockSize {
		return ErrNotArchive
	}
	if info.Size() < minSize {
		return fmt.Errorf("%w: at least %d bytes are missing: copy the file again", ErrDamaged, minSize-info.Size())
	}
	return nil
}

// scanEntries records every entry of the tar file, and passes the entry and the offset of its
// header to the each function.
func (f *TarArchive) scanEntries(each func(name string, e archiveEntry, headerOffset int64)) error {
	if _, err := f.file.Seek(0, io.SeekStart); err != nil {
		return err
	}
	info, err := f.file.Stat()
	if err != nil {
		return err
	}
	for r, headerOffset := tar.NewReader(f.file), int64(0); ; {
		header, err := r.Next()
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			if len(f.entries) == 0 {
				return ErrNotArchive
			}
			return fmt.Errorf("%w after %d bytes: copy the file again", ErrDamaged, headerOffset)
		}
		at, err := f.file.Seek(0, io.SeekCurrent)
		if err != nil {
			return err
		}
		if len(f.entries) >= maxArchiveEntries || header.Typeflag != tar.TypeReg {
			return ErrNotArchive
		}
		if header.Size > info.Size()-at {
			return fmt.Errorf("%w: at least %d bytes are missing: copy the file again", ErrDamaged, header.Size-(info.Size()-at))
		}
		e := archiveEntry{at, header.Size}
		f.entries[header.Name] = e
		each(header.Name, e, headerOffset)
		headerOffset = at + padded(header.Size)
	}
}

func padded(size int64) int64 { return (size + tarBlockSize - 1) / tarBlockSize * tarBlockSize }

// append writes an entry at the end of the archive and syncs it.
func (f *TarArchive) append(name string, data []byte) error {
	out := io.NewOffsetWriter(f.file, f.end)
	w := tar.NewWriter(out)
	header := &tar.Header{Name: name, Size: int64(len(data)), Mode: 0o600, ModTime: time.Unix(0, 0), Format: tar.FormatUSTAR}
	if err := w.WriteHeader(header); err != nil {
		return err
	}
	if _, err := w.Write(data); err != nil {
		return err
	}
	// Sync now, so that a power failure can corrupt only the last entry of the archive.
	if err := errors.Join(w.Flush(), f.file.Sync()); err != nil {
		return err
	}
	f.entries[name] = archiveEntry{f.end + tarBlockSize, int64(len(data))}
	f.end += tarBlockSize + padded(int64(len(data)))
	return nil
}

func (f *TarArchive) String() string { return f.path }

// InitLayout implements Backend. An archive needs no directories.
func (f *TarArchive) InitLayout(context.Context, []string) error { return nil }

// Put implements Backend.
func (f *TarArchive) Put(ctx context.Context, name string, data []byte) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	if strings.HasPrefix(name, noticePrefix) {
		f.notices[name] = append([]byte(nil), data...)
		return nil
	}
	if f.readOnly {
		return fmt.Errorf("write %s: %w", f.path, fs.ErrPermission)
	}
	if err := ctx.Err(); err != nil {
		return err
	}
	if err := f.checkSpace(int64(len(data))); err != nil {
		return err
	}
	err := f.append(name, data)
	if errors.Is(err, unix.ENOSPC) || errors.Is(err, unix.EDQUOT) || errors.Is(err, unix.EFBIG) {
		err = fmt.Errorf("%w for %s: %w", ErrFull, f.path, err)
	}
	return err
}

// checkSpace returns ErrFull if length more bytes would use the reserved free space.
func (f *TarArchive) checkSpace(length int64) error {
	if f.ReservedBytesFor == nil {
		return nil
	}
	space, err := mounts.Fstatfs(f.file)
	if err != nil {
		return err
	}
	if reserved := f.ReservedBytesFor(space.Total); space.Free-length < reserved {
		return fmt.Errorf("%w for %s: %d MiB are free, and %d MiB are reserved", ErrFull, f.path, space.Free>>20, reserved>>20)
	}
	return nil
}

// Get implements Backend.
func (f *TarArchive) Get(_ context.Context, name string, offset, length int64) ([]byte, error) {
	f.mu.Lock()
	data, isNotice := f.notices[name]
	e, exists := f.entries[name]
	f.mu.Unlock()
	if isNotice {
		offset = min(offset, int64(len(data)))
		return data[offset:][:min(length, int64(len(data))-offset)], nil
	}
	if !exists {
		return nil, fmt.Errorf("%w in %s: %s", ErrNotFound, f.path, name)
	}
	part := make([]byte, max(0, min(length, e.size-offset)))
	if _, err := f.file.ReadAt(part, e.at+offset); err != nil {
		return nil, fmt.Errorf("read %s: %w", f.path, err)
	}
	return part, nil
}

// List implements Backend.
func (f *TarArchive) List(_ context.Context, prefix string, each func(string, int64) error) error {
	type found struct {
		name string
		size int64
	}
	var list []found
	f.mu.Lock()
	for name, e := range f.entries {
		if strings.HasPrefix(name, prefix) {
			list = append(list, found{name, e.size})
		}
	}
	for name, data := range f.notices {
		if strings.HasPrefix(name, prefix) {
			list = append(list, found{name, int64(len(data))})
		}
	}
	f.mu.Unlock()
	for _, one := range list {
		if err := each(one.name, one.size); err != nil {
			return err
		}
	}
	return nil
}

// Remove implements Backend. It only drops the file from the in-memory list. The file's bytes stay
// in the tar file, where a resumed export can reuse them.
func (f *TarArchive) Remove(_ context.Context, name string) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	delete(f.notices, name)
	delete(f.entries, name)
	return nil
}

// Finish terminates the archive, closes it and renames it to its final name.
func (f *TarArchive) Finish() error {
	f.mu.Lock()
	defer f.mu.Unlock()
	end := make([]byte, 2*tarBlockSize)
	_, err := f.file.WriteAt(end, f.end)
	if err == nil {
		err = f.file.Sync()
	}
	if err = errors.Join(err, f.file.Close()); err != nil {
		return fmt.Errorf("complete %s: %w", f.path, err)
	}
	// Do not overwrite a file that was created in the meantime.
	err = unix.Renameat2(unix.AT_FDCWD, f.path+partialSuffix, unix.AT_FDCWD, f.path, unix.RENAME_NOREPLACE)
	if errors.Is(err, unix.EINVAL) { // the file system lacks RENAME_NOREPLACE
		if _, err = os.Lstat(f.path); err == nil {
			err = unix.EEXIST
		} else if errors.Is(err, os.ErrNotExist) {
			err = os.Rename(f.path+partialSuffix, f.path)
		}
	}
	if err != nil {
		return fmt.Errorf("rename the finished file to %s: %w", f.path, err)
	}
	dir, err := os.Open(filepath.Dir(f.path))
	if err != nil {
		return err
	}
	return errors.Join(dir.Sync(), dir.Close())
}

// Close closes the file without finishing the archive.
func (f *TarArchive) Close() error { return f.file.Close() }
