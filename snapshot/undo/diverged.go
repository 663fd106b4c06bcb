package undo

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"

	"vmctl/snapshot/durable"

	"golang.org/x/sys/unix"
)

// When a former owner's disk becomes the replica in place, its old content is retained as a
// log of the blocks that are overwritten, in the format of a hold. The image and the log
// together give the old disk, for as long as every write is logged.

// Retention describes the log of a disk's old content.
type Retention struct {
	Path string // of a log that CreateRetained has made
	// Limit is the size at which the log is abandoned. 0 makes it strict: it has no limit, and
	// each block is durable in it before the block is overwritten.
	Limit int64
	// Abandon is called before a write proceeds that the log cannot take. If it returns an
	// error, the write fails instead.
	Abandon func(why error) error
}

// retention is guarded by Disk.mu.
type retention struct {
	Retention
	log     *segment
	checked int64 // the log's size when free space was last checked
}

// CreateRetained creates the empty log for a disk of a size, durably.
func CreateRetained(files durable.Files, path string, size int64) error {
	s, err := createHold(files, path, size)
	if err != nil {
		return fmt.Errorf("create %s: %w", path, err)
	}
	return s.file.Close()
}

// Retain logs the old content of every block that is overwritten from now on.
func (d *Disk) Retain(r Retention) error {
	d.mu.Lock()
	defer d.mu.Unlock()
	log, err := d.openHold(r.Path)
	if log != nil {
		d.retained = &retention{Retention: r, log: log}
	}
	if err != nil {
		return fmt.Errorf("open %s: %w", r.Path, err)
	}
	return nil
}

// Retained returns the size of the log.
func (d *Disk) Retained() int64 {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.retained == nil {
		return 0
	}
	return d.retained.log.end
}

// LimitRetention gives the log a limit. Sync flushes it from now on.
func (d *Disk) LimitRetention(limit int64) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.retained != nil {
		d.retained.Limit = limit
	}
}

// StopRetaining closes the log, which stays as it is.
func (d *Disk) StopRetaining() {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.stopRetaining()
}

func (d *Disk) stopRetaining() {
	if d.retained != nil {
		_ = d.retained.log.file.Close() // the blocks that matter were synced
		d.retained = nil
	}
}

// retain logs what a write will overwrite. With settle, a strict log is durable afterwards.
// d.mu is held.
func (d *Disk) retain(off, length int64, settle bool) error {
	r := d.retained
	if r == nil {
		return nil
	}
	err := r.log.damage
	if err == nil {
		err = d.retentionFits()
	}
	if err == nil {
		err = d.preserveIn(r.log, off, length)
	}
	if err == nil && settle && r.Limit == 0 && r.log.unsynced {
		err = r.log.settle()
	}
	if err == nil {
		return nil
	}
	if err := r.Abandon(err); err != nil {
		return err
	}
	d.stopRetaining()
	return nil
}

func (d *Disk) retentionFits() error {
	r := d.retained
	if r.Limit != 0 && r.log.end > r.Limit {
		return fmt.Errorf("the kept blocks have reached their limit of %d MiB", r.Limit>>20)
	}
	if r.log.end-r.checked < lookEvery {
		return nil
	}
	var fs unix.Statfs_t
	if err := unix.Statfs(r.Path, &fs); err == nil && fs.Bavail < fs.Blocks/50 {
		return fmt.Errorf("the file system of %s has only %d MiB left", r.Path, fs.Bavail*uint64(fs.Bsize)>>20)
	}
	r.checked = r.log.end
	return nil
}

// syncRetained flushes the log while writes go on. A failure abandons the log at the next write.
func (d *Disk) syncRetained() {
	d.mu.Lock()
	r := d.retained
	if r == nil || !r.log.unsynced || d.closed {
		d.mu.Unlock()
		return
	}
	end := r.log.end
	d.mu.Unlock()
	_ = d.syncedTo(r.log, end, r.log.file.SyncData())
}

// Diverged is a log of retained blocks that is open for reading.
type Diverged struct {
	disk *Disk
	log  *segment
}

// OpenDiverged opens a log, which a Disk may be appending to.
func OpenDiverged(path string) (*Diverged, error) {
	var head [headerSize]byte
	file, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	_, err = io.ReadFull(file, head[:])
	if err = errors.Join(err, file.Close()); err != nil {
		return nil, fmt.Errorf("read %s: %w", path, err)
	}
	size := int64(binary.LittleEndian.Uint64(head[16:]))
	if !ofSmaller(head[:], 0, size) {
		return nil, fmt.Errorf("read %s: %w", path, ErrDamaged)
	}
	log, err := openSegment(durable.Files{}, path, 0, size)
	if err != nil {
		return nil, err
	}
	return &Diverged{&Disk{size: size}, log}, nil
}

// Size returns the size of the old disk.
func (v *Diverged) Size() int64 { return v.disk.size }

// Close closes the log.
func (v *Diverged) Close() error { return v.log.file.Close() }

// Apply writes the retained blocks to an image. If that is a copy of the replica, it must have
// been made before this call: the log then has every block that changed during the copy.
func (v *Diverged) Apply(image *os.File) error {
	info, err := v.log.file.Stat()
	if err != nil {
		return err
	}
	v.log.end = info.Size()
	all, _, err := (&Disk{size: 1 << 62}).durableRecords(v.log) // the replica may have grown
	if err != nil {
		return err
	}
	all = slices.DeleteFunc(all, func(r record) bool { return r.offset >= v.Size() })
	target := &Disk{path: image.Name(), image: &durable.File{File: image}}
	return errors.Join(target.undo(v.log, all), image.Truncate(v.Size()))
}
