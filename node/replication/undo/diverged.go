package undo

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"

	"vmctl/store/durable"
	"vmctl/store/mounts"
)

// After a failover, the former owner's disk may hold writes that exist nowhere else. When that disk
// is reused as the replica, a diverged-block log saves every block that is overwritten. The image and
// the log together reconstruct the old disk, as long as every write is logged. The log has the same
// format as the pre-resync undo log in hold.go.

// DivergedBlockLogOptions configures a diverged-block log, which saves the blocks that replication
// overwrites in a former owner's disk.
type DivergedBlockLogOptions struct {
	Path string // a log created by CreateDivergedBlockLog
	// Limit is the size in bytes at which logging is abandoned. If it is 0, the log is unlimited,
	// and each block is durable in the log before it is overwritten.
	Limit int64
	// OnLogFailure is called with the reason when the old content of a block cannot be logged. If it
	// returns nil, logging stops and the block is overwritten. Otherwise the write fails.
	OnLogFailure func(why error) error
	// IsExpendable, if set, reports whether a log of this size must leave a tenth of its file system free, and not only a fiftieth.
	IsExpendable func(size int64) bool
}

// retention is the state of an open diverged-block log. It is guarded by Disk.mu.
type retention struct {
	DivergedBlockLogOptions
	log     *segment
	checked int64 // log size at the last free space check
}

// CreateDivergedBlockLog durably creates an empty log for the blocks that replication will
// overwrite in a former owner's disk of the given size.
func CreateDivergedBlockLog(files durable.FileSystem, path string, diskSize int64) error {
	s, err := createHold(files, path, diskSize)
	if err != nil {
		return fmt.Errorf("create %s: %w", path, err)
	}
	return s.file.Close()
}

// IsDivergedBlockLogEmpty reports whether a file is too short to hold a logged block.
func IsDivergedBlockLogEmpty(path string) bool {
	info, err := os.Stat(path)
	return err == nil && info.Mode().IsRegular() && info.Size() <= headerSize
}

// StartDivergedBlockLog logs the old content of every block that is overwritten from now on.
func (d *Disk) StartDivergedBlockLog(options DivergedBlockLogOptions) error {
	d.mu.Lock()
	defer d.mu.Unlock()
	log, err := d.openHold(options.Path)
	if log != nil {
		d.retained = &retention{DivergedBlockLogOptions: options, log: log}
	}
	if err != nil {
		return fmt.Errorf("open %s: %w", options.Path, err)
	}
	return nil
}

// DivergedBlockLogBytes returns the size of the log that saves the overwritten blocks of a former
// owner's disk, or 0 if there is no such log.
func (d *Disk) DivergedBlockLogBytes() int64 {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.retained == nil {
		return 0
	}
	return d.retained.log.end
}

// LimitDivergedBlockLog sets the size at which the disk stops saving a former owner's overwritten
// blocks. A log with a limit is flushed by Sync rather than before each write.
func (d *Disk) LimitDivergedBlockLog(maxBytes int64) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.retained != nil {
		d.retained.Limit = maxBytes
	}
}

// CloseDivergedBlockLog stops saving the overwritten blocks of a former owner's disk. The log file
// is not deleted.
func (d *Disk) CloseDivergedBlockLog() {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.stopRetaining()
}

func (d *Disk) stopRetaining() {
	if d.retained != nil {
		_ = d.retained.log.file.Close() // every block that had to be durable is already synced
		d.retained = nil
	}
}

// retain saves the blocks that a write will overwrite in the diverged-block log. If flush is set
// and the log has no size limit, it also makes the log durable. d.mu must be held.
func (d *Disk) retain(off, length int64, flush bool) error {
	r := d.retained
	if r == nil {
		return nil
	}
	err := r.log.damage
	if err == nil {
		err = d.checkRetentionSpace()
	}
	if err == nil {
		err = d.preserveIn(r.log, off, length)
	}
	if err == nil && flush && r.Limit == 0 && r.log.unsynced {
		err = r.log.syncLocked()
	}
	if err == nil {
		return nil
	}
	if err := r.OnLogFailure(err); err != nil {
		return err
	}
	d.stopRetaining()
	return nil
}

func (d *Disk) checkRetentionSpace() error {
	r := d.retained
	if r.Limit != 0 && r.log.end > r.Limit {
		return fmt.Errorf("the retained blocks have reached their limit of %d MiB", r.Limit>>20)
	}
	if r.log.end-r.checked < spaceCheckBytes {
		return nil
	}

	reserveDivisor := uint64(50)
	if r.IsExpendable != nil && r.IsExpendable(r.log.end) {
		reserveDivisor = 10
	}

	space, err := mounts.Statfs(r.Path)
	if err == nil && uint64(space.Free) < uint64(space.Total)/reserveDivisor {
		return fmt.Errorf("the file system of %s has only %d MiB left", r.Path, space.Free>>20)
	}
	r.checked = r.log.end
	return nil
}

// syncRetained flushes the diverged-block log without blocking writes. After a failure, the next
// write abandons the log.
func (d *Disk) syncRetained() {
	d.mu.Lock()
	r := d.retained
	if r == nil || !r.log.unsynced || d.closed {
		d.mu.Unlock()
		return
	}
	end := r.log.end
	d.mu.Unlock()
	_ = d.finishSync(r.log, end, r.log.file.SyncData())
}

// DivergedBlockLogReader reads a diverged-block log: the blocks of a former owner's disk that
// replication has overwritten.
type DivergedBlockLogReader struct {
	disk *Disk
	log  *segment
}

// OpenDivergedBlockLog opens a diverged-block log, which a Disk may still be appending to.
func OpenDivergedBlockLog(path string) (*DivergedBlockLogReader, error) {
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
	if !isValidSegmentHeader(head[:], 0, size) {
		return nil, fmt.Errorf("read %s: %w", path, ErrDamaged)
	}
	log, err := openSegment(durable.FileSystem{}, path, 0, size)
	if err != nil {
		return nil, err
	}
	return &DivergedBlockLogReader{&Disk{size: size}, log}, nil
}

// OldDiskSize returns the size that the disk had when the log was created.
func (v *DivergedBlockLogReader) OldDiskSize() int64 { return v.disk.size }

// Close closes the log.
func (v *DivergedBlockLogReader) Close() error { return v.log.file.Close() }

// RestoreOldBlocks writes the logged blocks to image, which then has the content of the former
// owner's disk again. If image is a copy of the replica, finish the copy first, so that the log has
// every block that changed during the copy.
func (v *DivergedBlockLogReader) RestoreOldBlocks(image *os.File) error {
	info, err := v.log.file.Stat()
	if err != nil {
		return err
	}
	v.log.end = info.Size()
	all, _, err := (&Disk{size: 1 << 62}).durableRecords(v.log) // accept any offset, because the replica may have grown
	if err != nil {
		return err
	}
	all = slices.DeleteFunc(all, func(r record) bool { return r.offset >= v.OldDiskSize() })
	target := &Disk{path: image.Name(), image: &durable.File{File: image}}
	return errors.Join(target.undo(v.log, all), image.Truncate(v.OldDiskSize()))
}
