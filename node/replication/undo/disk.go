package undo

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"sync"
	"time"

	"golang.org/x/sys/unix"

	"vmctl/store/durable"
	"vmctl/store/filelock"
	"vmctl/store/mounts"
	"vmctl/vm/disk"
)

var (
	// ErrClosed means that the disk was closed.
	ErrClosed = errors.New("disk is closed")
	// ErrOutsideDisk means that an access lies outside the image.
	ErrOutsideDisk = errors.New("outside of the disk")
	// ErrWrongDiskSize means that the existing image has an unexpected size.
	ErrWrongDiskSize = errors.New("disk has another size")
	// errInUse means that another Disk has the image open.
	errInUse = errors.New("disk is in use")
	// ErrNoSuchMarker means that a new rollback marker is not newer than the last one, or that the
	// rollback marker or pre-resync content that a call needs does not exist.
	ErrNoSuchMarker = errors.New("no such marker")
	// ErrDamaged means that an undo segment is corrupt or truncated. The image cannot be rolled
	// back past that segment, and must be resynced with the other host.
	ErrDamaged = errors.New("undo segment is damaged")
)

// Disk is a raw image with its undo log. It is safe for concurrent use. Overlapping writes are
// applied in the order in which they acquire the lock.
type Disk struct {
	logBase string
	path    string
	size    int64
	files   durable.FileSystem
	watch   *watch // nil unless Watch was called

	mu       sync.Mutex // serializes writes, and orders each log record before its data
	image    *durable.File
	segments []*segment       // oldest first; new records go to the last
	held     *segment         // pre-resync undo log, which survives a power loss; nil if there is none
	retained *retention       // log of a former owner's overwritten blocks; nil if there is none
	view     *PointInTimeView // nil without an open PointInTimeView
	changes  changeTracker
	observer WriteObserver // optional
	scratch  []byte
	closed   bool
	created  bool

	idleMarkers []uint64 // the markers after the last segment, oldest first; see idle.go

	syncMu sync.Mutex // serializes syncs without blocking writes
	// readMu is read-locked by reads, so that Close can wait for them. A file is closed, and its
	// flock released, only when the last call that uses it returns.
	readMu sync.RWMutex
}

// Open opens the image at path and its undo log, creating a sparse image of size bytes if there is
// none. It locks the image against a second Disk.
func Open(path string, size int64) (*Disk, error) {
	return OpenWithFileSystem(durable.FileSystem{}, path, size)
}

// OpenWithFileSystem is like Open, but makes all file changes through files.
func OpenWithFileSystem(files durable.FileSystem, path string, size int64) (*Disk, error) {
	return OpenWithLogAt(files, path, path, size)
}

// OpenWithLogAt is like OpenWithFileSystem, but keeps the undo log where an image at logBase would have it.
// The directory of a block device does not survive a reboot.
func OpenWithLogAt(files durable.FileSystem, path, logBase string, size int64) (*Disk, error) {
	d := &Disk{path: path, logBase: logBase, size: size, files: files}
	if err := d.open(); err != nil {
		d.closeFiles()
		return nil, fmt.Errorf("open replica disk %s: %w", path, err)
	}
	return d, nil
}

func (d *Disk) open() error {
	var err error
	flags := os.O_CREATE
	if disk.IsDevice(d.path) {
		flags = 0
	}
	if d.image, err = d.files.Open(d.path, flags); err != nil {
		return err
	}
	if err := lockImage(d.image, d.path); err != nil {
		return err
	}
	info, err := d.image.Stat()
	if err != nil {
		return err
	}
	if !info.Mode().IsRegular() && info.Mode().Type() != fs.ModeDevice {
		return fmt.Errorf("%w: not a regular file or a block device", fs.ErrInvalid)
	}
	size, err := d.image.Seek(0, io.SeekEnd)
	if err != nil {
		return err
	}
	switch size {
	case d.size:
	case 0:
		d.created = true
		if err := d.image.Truncate(d.size); err != nil {
			return err
		}
		if err := errors.Join(d.image.Sync(), d.files.SyncDir(filepath.Dir(d.path))); err != nil {
			return err
		}
	default:
		return fmt.Errorf("%w: %d bytes, want %d", ErrWrongDiskSize, size, d.size)
	}
	if err := d.files.MakeDir(d.undoPath()); err != nil {
		return err
	}
	return d.loadSegments()
}

// udevLockTimeout limits the wait for udev, which locks and probes a device whenever a writer closes it.
const udevLockTimeout = 3 * time.Second

// lockImage locks an image until it is closed. It refuses a device that the host has mounted or otherwise uses.
func lockImage(image *durable.File, path string) error {
	var deadline time.Time
	if disk.IsDevice(path) {
		if err := disk.CheckDeviceUnused(path); err != nil {
			return err
		}
		deadline = time.Now().Add(udevLockTimeout)
	}
	for {
		err := unix.Flock(int(image.Fd()), unix.LOCK_EX|unix.LOCK_NB)
		if err == nil {
			return nil
		}
		if time.Now().After(deadline) {
			return fmt.Errorf("%w (%w)", errInUse, err)
		}
		time.Sleep(10 * time.Millisecond)
	}
}

func (d *Disk) undoPath() string { return d.logBase + ".undo" }

// WriteObserver is called before each change to the image. undone is set if the change restores older
// content.
type WriteObserver func(off, length int64, undone bool)

func (o WriteObserver) notify(off, length int64, undone bool) {
	if o != nil {
		o(off, length, undone)
	}
}

// WaitForWrite returns once every write that the observer has seen has reached the image.
func (d *Disk) WaitForWrite() {
	d.mu.Lock()
	defer d.mu.Unlock()
}

// SetWriteObserver sets the disk's observer.
func (d *Disk) SetWriteObserver(o WriteObserver) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.observer = o
}

// WasCreatedByOpen reports whether Open created the image.
func (d *Disk) WasCreatedByOpen() bool { return d.created }

// Size returns the size of the image in bytes.
func (d *Disk) Size() int64 { return d.size }

// ModTime returns the time of the last write to the image.
func (d *Disk) ModTime() (time.Time, error) {
	info, err := os.Stat(d.path)
	if err != nil {
		return time.Time{}, fmt.Errorf("read the modification time of a replica disk: %w", err)
	}
	return info.ModTime(), nil
}

// FreeSpace returns the free and total bytes of the file system that holds the image.
func (d *Disk) FreeSpace() (free, total uint64, err error) {
	space, err := mounts.Statfs(d.path)
	if err != nil {
		return 0, 0, fmt.Errorf("check the free space for %s: %w", d.path, err)
	}
	return uint64(space.Free), uint64(space.Total), nil
}

// ReadAt reads the image's current content. It does not wait for writes, so it may see part of a
// concurrent write.
func (d *Disk) ReadAt(p []byte, off int64) (int, error) {
	if err := d.checkRange(off, int64(len(p))); err != nil {
		return 0, fmt.Errorf("read: %w", err)
	}
	d.readMu.RLock()
	n, err := d.image.ReadAt(p, off)
	d.readMu.RUnlock()
	if err != nil {
		return n, fmt.Errorf("read %d bytes at %d of %s: %w", len(p), off, d.path, err)
	}
	return n, nil
}

// WriteAt writes p at off. It first saves in the undo log the old content of each block that has
// not been overwritten since the last marker. After an error the range may be partly written, but
// everything overwritten is logged.
func (d *Disk) WriteAt(p []byte, off int64) (int, error) {
	if err := d.checkRange(off, int64(len(p))); err != nil {
		return 0, fmt.Errorf("write: %w", err)
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	if err := d.preserve(off, int64(len(p))); err != nil {
		return 0, err
	}
	d.changes.recordWrite(off, int64(len(p)))
	d.observer.notify(off, int64(len(p)), false)
	n, err := d.writeImage(p, off)
	if err != nil {
		return n, fmt.Errorf("write %d bytes at %d of %s: %w", len(p), off, d.path, err)
	}
	return n, nil
}

// writeImage is WriteAt without logging. d.mu must be held.
func (d *Disk) writeImage(p []byte, off int64) (n int, err error) {
	err = d.watch.write(stampLead, func() error {
		n, err = d.image.WriteAt(p, off)
		return err
	})
	return n, err
}

// Zero makes [off, off+length) read as zeroes and frees its space.
func (d *Disk) Zero(off, length int64) error {
	if err := d.checkRange(off, length); err != nil {
		return fmt.Errorf("zero: %w", err)
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	if err := d.preserve(off, length); err != nil {
		return err
	}
	d.changes.recordWrite(off, length)
	d.observer.notify(off, length, false)
	return d.zero(off, length)
}

// zero is Zero without logging. d.mu must be held.
func (d *Disk) zero(off, length int64) error {
	if length == 0 {
		return nil
	}
	err := d.watch.write(punchLead, func() error { return d.image.PunchHole(off, length) })
	if errors.Is(err, unix.EOPNOTSUPP) || errors.Is(err, unix.EINVAL) { // a block device takes only whole sectors
		if disk.IsThinVolume(d.path) { // this frees the pool's whole chunks in the range; the loop zeroes the rest
			_ = d.image.WithDescriptor(func(fd int) error { return disk.DiscardOnDevice(fd, off, length) })
		}
		blank, old := make([]byte, min(length, ChunkSize)), make([]byte, min(length, ChunkSize))
		for err = nil; length > 0 && err == nil; {
			part := blank[:min(length, int64(len(blank)))]
			if _, err = d.image.ReadAt(old[:len(part)], off); err != nil || !IsZero(old[:len(part)]) { // keep a thin volume thin
				_, err = d.writeImage(part, off)
			}
			off, length = off+int64(len(part)), length-int64(len(part))
		}
	}
	if err != nil {
		return fmt.Errorf("zero %d bytes at %d of %s: %w", length, off, d.path, err)
	}
	return nil
}

func (d *Disk) checkRange(off, length int64) error {
	if off < 0 || length < 0 || off > d.size || length > d.size-off {
		return fmt.Errorf("%d bytes at %d of %s (%d bytes): %w", length, off, d.path, d.size, ErrOutsideDisk)
	}
	return nil
}

// Sync makes all earlier writes durable, first the undo log and then the data. It does not block
// writes.
func (d *Disk) Sync() error {
	d.syncMu.Lock()
	defer d.syncMu.Unlock()
	if err := d.syncLog(); err != nil {
		return err
	}
	return d.syncImage()
}

// SyncImage is like Sync, but leaves the markers' undo records in the page cache. Most records are
// dropped within a second, and then never cost a write to the drive.
func (d *Disk) SyncImage() error {
	d.syncMu.Lock()
	defer d.syncMu.Unlock()
	return d.syncImage()
}

// StartWriteBack starts to write a range of the image to the drive, which shortens the next sync. That sync
// still reports any error.
func (d *Disk) StartWriteBack(off, length int64) {
	d.readMu.RLock()
	defer d.readMu.RUnlock()
	_ = d.image.WithDescriptor(func(fd int) error { return unix.SyncFileRange(fd, off, length, unix.SYNC_FILE_RANGE_WRITE) })
}

// syncImage implements SyncImage. d.syncMu must be held, which also keeps Close out.
func (d *Disk) syncImage() error {
	if d.closed {
		return fmt.Errorf("sync %s: %w", d.path, ErrClosed)
	}
	d.syncRetained()
	if err := d.image.SyncData(); err != nil {
		// The kernel retains pages that it failed to write, as to a full thin pool. A resync would find them equal.
		_ = unix.Fadvise(int(d.image.Fd()), 0, 0, unix.FADV_DONTNEED)
		return fmt.Errorf("sync %s: %w", d.path, err)
	}
	return nil
}

// SyncLog makes the undo records of all earlier writes durable. Call it before a Rollback that must
// survive a power loss.
func (d *Disk) SyncLog() error {
	d.syncMu.Lock()
	defer d.syncMu.Unlock()

	d.mu.Lock()
	err := d.writeIdleMarkers()
	d.mu.Unlock()
	if err != nil {
		return err
	}
	return d.syncLog()
}

// syncLog implements SyncLog. d.syncMu must be held.
func (d *Disk) syncLog() error {
	d.mu.Lock()
	if d.closed {
		d.mu.Unlock()
		return fmt.Errorf("sync %s: %w", d.path, ErrClosed)
	}
	var logs []*segment
	for _, s := range d.segments {
		if s.unsynced {
			s.unsynced = false
			logs = append(logs, s)
		}
	}
	d.mu.Unlock()
	for _, s := range logs {
		if err := s.file.Sync(); err != nil && !errors.Is(err, os.ErrClosed) { // a closed segment was dropped meanwhile
			d.mu.Lock()
			s.unsynced = true
			d.mu.Unlock()
			return fmt.Errorf("sync undo segment %d of %s: %w", s.sequence, d.path, err)
		}
	}
	if len(logs) == 0 {
		return nil
	}
	if err := d.files.SyncDir(d.undoPath()); err != nil {
		return fmt.Errorf("sync undo directory of %s: %w", d.path, err)
	}
	return nil
}

// Close closes the image and its segments without syncing them. The image can be reopened as soon
// as Close returns. A second Close returns nil.
func (d *Disk) Close() error {
	d.syncMu.Lock()
	defer d.syncMu.Unlock()
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.closed {
		return nil
	}
	_ = d.writeIdleMarkers() // for a release without RestoreRollbackMarker; a full drive must not fail a failover
	d.closed = true
	d.readMu.Lock()
	defer d.readMu.Unlock()
	return d.closeFiles()
}

func (d *Disk) closeFiles() error {
	var all []error
	for _, s := range d.segments {
		all = append(all, s.file.Close())
	}
	d.stopRetaining()
	if d.held != nil {
		all = append(all, d.held.file.Close())
	}
	d.watch.close()
	if d.image != nil {
		all = append(all, filelock.UnlockAndClose(d.image.File))
	}
	return errors.Join(all...)
}
