package undo

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"vmctl/store/durable"
)

// intentName is the name of a file that exists during a rollback. The file names the target marker,
// so that Open can finish the rollback after a crash.
const intentName = "rollback"

// Rollback restores the image exactly to the given marker, makes it durable, and removes the newer
// markers. After ErrNoSuchMarker or ErrDamaged nothing has changed. If the process dies, the next Open
// finishes the rollback. After a power loss the caller must call Rollback again; see SyncLog.
func (d *Disk) Rollback(marker uint64) error {
	d.syncMu.Lock()
	defer d.syncMu.Unlock()
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.closed {
		return fmt.Errorf("roll back %s: %w", d.path, ErrClosed)
	}
	if err := d.rollback(marker); err != nil {
		return fmt.Errorf("roll back %s to %d: %w", d.path, marker, err)
	}
	return nil
}

// IsAtRollbackMarker reports whether marker is the newest marker and nothing was written since, so
// that there is nothing to undo.
func (d *Disk) IsAtRollbackMarker(marker uint64) bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.isAt(marker)
}

// IsUnwrittenSince reports whether the disk has the marker, and nothing was written since. Newer markers may follow it.
func (d *Disk) IsUnwrittenSince(marker uint64) bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	if slices.Contains(d.idleMarkers, marker) {
		return d.isUnwritten()
	}

	for _, s := range slices.Backward(d.segments) {
		if !s.isEmpty() {
			return false
		}
		if s.sequence == marker {
			return true
		}
	}
	return false
}

func (d *Disk) isAt(marker uint64) bool {
	return d.isUnwritten() && d.newestMarker() == marker
}

func (d *Disk) rollback(to uint64) error {
	if d.isAt(to) {
		d.invalidateViews()
		return d.image.Sync()
	}
	if err := d.writeIdleMarkers(); err != nil {
		return err
	}
	first := slices.IndexFunc(d.segments, func(s *segment) bool { return s.sequence == to && !s.dropped })
	if first < 0 {
		return fmt.Errorf("%w (there are %d)", ErrNoSuchMarker, len(d.segments))
	}
	d.invalidateViews()
	// Verify all records before changing the image.
	logs := make([][]record, len(d.segments))
	for i := first; i < len(d.segments); i++ {
		var err error
		if logs[i], err = d.verify(d.segments[i]); err != nil {
			return err
		}
	}
	intent := filepath.Join(d.undoPath(), intentName)
	if err := d.writeIntent(intent, to); err != nil {
		return err
	}
	for i := len(d.segments) - 1; i >= first; i-- {
		if err := d.undo(d.segments[i], logs[i]); err != nil {
			return err
		}
	}
	if err := d.image.Sync(); err != nil {
		return err
	}
	for last := len(d.segments) - 1; last > first; last-- {
		if err := d.segments[last].remove(); err != nil && !errors.Is(err, fs.ErrNotExist) {
			return err
		}
		d.segments = d.segments[:last]
	}
	// Keep the undo records of the target marker, although they now match the image. A power loss
	// may bring back some of the deleted newer segments, and a repeated rollback then needs these
	// records.
	if err := d.segments[first].resume(d.size); err != nil {
		return err
	}
	return d.files.Remove(intent)
}

// writeIntent writes a file that names the marker of an operation in progress, for recovery after a
// crash. The write is atomic if the process dies, but is not synced.
func (d *Disk) writeIntent(path string, to uint64) error {
	file, err := d.files.WriteAtomic(path, func(file *durable.File) error {
		_, err := file.Write(strconv.AppendUint(nil, to, 10))
		return err
	})
	if err != nil {
		return err
	}
	return file.Close()
}

// verify checks and returns all records of a segment.
func (d *Disk) verify(s *segment) ([]record, error) {
	if s.damage != nil {
		return nil, fmt.Errorf("segment %d: %w", s.sequence, s.damage)
	}
	all, torn, err := s.records(d.size)
	if err != nil {
		return nil, err
	}
	if torn != s.end {
		return nil, fmt.Errorf("%w: segment %d is truncated at offset %d", ErrDamaged, s.sequence, torn)
	}
	buf := make([]byte, maxContentLength(all))
	for _, r := range all {
		if _, err := s.readContent(r, buf); err != nil {
			return nil, err
		}
	}
	return all, nil
}

// undo writes the old contents back, newest record first.
func (d *Disk) undo(s *segment, all []record) error {
	buf := make([]byte, maxContentLength(all))
	for _, r := range slices.Backward(all) {
		content, err := s.readContent(r, buf)
		if err != nil {
			return err
		}
		d.observer.notify(r.offset, r.length, true)
		if content == nil {
			err = d.zero(r.offset, r.length)
		} else {
			_, err = d.writeImage(content, r.offset)
		}
		if err != nil {
			return fmt.Errorf("restore %d bytes at %d: %w", r.length, r.offset, err)
		}
	}
	return nil
}

// finishRollback completes an interrupted rollback during Open.
func (d *Disk) finishRollback() error {
	path := filepath.Join(d.undoPath(), intentName)
	raw, err := os.ReadFile(path)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return err
	}
	to, err := strconv.ParseUint(strings.TrimSpace(string(raw)), 10, 64)
	if err != nil { // torn by a power loss; the caller must repeat the rollback
		return d.files.Remove(path)
	}
	if err := d.rollback(to); err != nil {
		return fmt.Errorf("finish the rollback to %d: %w", to, err)
	}
	return nil
}

// DiscardLog deletes the undo log of the image at path, which must not be open. The image is left
// unchanged, and the caller must resync it with the other host. Use this function to recover when
// Open returns ErrDamaged.
func DiscardLog(path string) error {
	if err := os.RemoveAll(path + ".undo"); err != nil {
		return fmt.Errorf("discard the undo log of %s: %w", path, err)
	}
	return nil
}
