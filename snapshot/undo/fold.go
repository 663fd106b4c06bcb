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
)

// foldName is the intent file that names the segment that Fold is appending to.
const foldName = "fold"

// Fold removes the markers between keep and before, except the newest marker, and merges their
// records into keep's segment so that a rollback to keep remains possible. Abandoned markers
// therefore take no more space than the size of the disk. Fold does not block writes. If it is
// interrupted or fails, for example on a full disk, the log stays valid and Fold may be called
// again. It does nothing if marker keep does not exist.
func (d *Disk) Fold(keep, before uint64) error {
	d.syncMu.Lock() // excludes Rollback, Drop, Sync and Close
	defer d.syncMu.Unlock()
	into, between := d.foldable(keep, before)
	if len(between) == 0 {
		return nil
	}
	if err := d.fold(into, between); err != nil {
		return fmt.Errorf("fold the undo log of %s into marker %d: %w", d.path, keep, err)
	}
	return nil
}

// foldable returns the target and source segments for Fold. The current segment is never among
// them.
func (d *Disk) foldable(keep, before uint64) (into *segment, between []*segment) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.closed {
		return nil, nil
	}
	for _, s := range d.segments[:max(len(d.segments)-1, 0)] {
		switch {
		case s.sequence == keep && s.damage == nil:
			into = s
		case into != nil && s.sequence < before && s.damage == nil:
			between = append(between, s)
		}
	}
	return into, between
}

// fold copies the records and then removes the source segments. Segments are undone newest first,
// so a block that is temporarily in both into and a later segment is harmless.
func (d *Disk) fold(into *segment, between []*segment) error {
	intent := filepath.Join(d.undoPath(), foldName)
	if err := d.writeIntent(intent, into.sequence); err != nil {
		return err
	}
	saved := blockSet{}
	existing, err := d.verify(into)
	if err != nil {
		return err
	}
	for _, r := range existing {
		saved.add(r.fullBlocks(d.size))
	}
	for _, s := range between {
		if err := d.copyMissing(into, s, saved); err != nil {
			return err
		}
	}
	if err := errors.Join(into.file.Sync(), d.files.SyncDir(d.undoPath())); err != nil {
		return err
	}
	d.mu.Lock()
	d.segments = slices.DeleteFunc(d.segments, func(s *segment) bool { return slices.Contains(between, s) })
	d.mu.Unlock()
	for _, s := range between {
		if err := s.remove(); err != nil {
			return err
		}
	}
	return d.files.Remove(intent)
}

// copyMissing appends to into the blocks of from that are not in saved.
func (d *Disk) copyMissing(into, from *segment, saved blockSet) error {
	all, err := d.verify(from)
	if err != nil {
		return err
	}
	bufSize := maxContentLength(all)
	buf, raw := make([]byte, bufSize), make([]byte, headerSize+bufSize)
	for _, r := range all {
		content, err := from.readContent(r, buf)
		if err != nil {
			return err
		}
		block, last := r.blocks()
		_, fullEnd := r.fullBlocks(d.size)
		for {
			first, end := saved.missing(block, last)
			if first == end {
				break
			}
			off, stop := first*blockSize, min(end*blockSize, r.offset+r.length)
			piece, magic := raw[:headerSize], uint32(magicZero)
			if content != nil {
				magic = magicData
				piece = append(piece, content[off-r.offset:stop-r.offset]...)
			}
			putHeader(piece, magic, into.sequence, off, stop-off, piece[headerSize:])
			d.mu.Lock() // LogBytes reads into.end
			err := into.append(piece)
			d.mu.Unlock()
			if err != nil {
				return err
			}
			saved.add(first, min(end, fullEnd))
			block = end
		}
	}
	return nil
}

// blocks returns the range of blocks that a record covers. Records are block-aligned except at the
// end of the disk.
func (r record) blocks() (first, end int64) {
	return r.offset / blockSize, (r.offset + r.length + blockSize - 1) / blockSize
}

// finishFold truncates the record that Fold was appending when the process died. The source segment
// still has its content.
func (d *Disk) finishFold() error {
	path := filepath.Join(d.undoPath(), foldName)
	raw, err := os.ReadFile(path)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return err
	}
	into, err := strconv.ParseUint(strings.TrimSpace(string(raw)), 10, 64)
	for _, s := range d.segments {
		if err == nil && s.sequence == into {
			if err := s.resume(d.size); err != nil {
				return err
			}
		}
	}
	return d.files.Remove(path) // also if the intent is torn: nothing was appended yet
}
