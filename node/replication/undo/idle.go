package undo

import (
	"fmt"
	"slices"
)

// A marker that follows an empty segment stands for the same content as that segment. Such an idle
// marker gets a segment only when the disk is next written, so that a guest at rest causes no write to the drive,
// not even to the file system's journal. The empty segment stays until then, and proves to the next
// process that nothing was written.

// isUnwritten reports whether the disk has a marker, and no write since its newest segment began. d.mu must be held.
func (d *Disk) isUnwritten() bool {
	last := d.current()
	return last != nil && last.isEmpty()
}

// isEmpty reports whether the segment proves that nothing was written while it was the newest.
func (s *segment) isEmpty() bool { return s.end == headerSize && s.damage == nil }

// newestMarker returns the newest marker of a disk that has one. d.mu must be held.
func (d *Disk) newestMarker() uint64 {
	if len(d.idleMarkers) > 0 {
		return d.idleMarkers[len(d.idleMarkers)-1]
	}
	return d.current().sequence
}

// addSegment starts the segment of a marker. d.mu must be held.
func (d *Disk) addSegment(sequence uint64) error {
	s, err := createSegment(d.files, d.undoPath(), sequence, d.size)
	if err != nil {
		return fmt.Errorf("mark %s with %d: %w", d.path, sequence, err)
	}

	if last := d.current(); last != nil {
		last.saved = nil
	}
	d.segments = append(d.segments, s)
	return nil
}

// writeIdleMarkers gives the idle markers their segments, oldest first. d.mu must be held.
func (d *Disk) writeIdleMarkers() error {
	for len(d.idleMarkers) > 0 && !d.closed {
		if err := d.addSegment(d.idleMarkers[0]); err != nil {
			return err
		}
		d.idleMarkers = d.idleMarkers[1:]
	}
	return nil
}

// StoreRollbackMarkers makes all markers so far survive this process. It does not sync them.
func (d *Disk) StoreRollbackMarkers() error {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.writeIdleMarkers()
}

// mergeIdleMarkers is MergeRollbackMarkers for the idle markers, which have no records to move.
func (d *Disk) mergeIdleMarkers(keep, before uint64) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if len(d.idleMarkers) == 0 {
		return
	}

	newest := d.newestMarker()
	d.idleMarkers = slices.DeleteFunc(d.idleMarkers, func(marker uint64) bool {
		return marker > keep && marker < before && marker != newest
	})
}

// RestoreRollbackMarker brings back a marker that an earlier process has set and not dropped, in case it
// had no segment yet. Call it after Open and before any write, oldest marker first, and never after a power loss.
func (d *Disk) RestoreRollbackMarker(sequence uint64) {
	d.mu.Lock()
	defer d.mu.Unlock()

	if d.isUnwritten() && sequence > d.newestMarker() {
		d.idleMarkers = append(d.idleMarkers, sequence)
	}
}
