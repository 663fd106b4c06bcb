package undo

import (
	"slices"

	"vmctl/store/sparse"
)

// changeTracker tracks the blocks written since the last PointInTimeView (a point-in-time image of
// the disk) that was saved as a snapshot, so that the next snapshot can be incremental. It is
// guarded by Disk.mu and kept only in memory.
type changeTracker struct {
	savedView   string // name of the last saved view, or empty
	sinceSaved  blockSet
	latestView  string // name of the latest view if it is not saved yet, or empty
	sinceLatest blockSet
}

func (s *changeTracker) recordWrite(off, length int64) {
	if length == 0 {
		return
	}
	first, end := off/blockSize, (off+length+blockSize-1)/blockSize
	if s.savedView != "" {
		s.sinceSaved.add(first, end)
	}
	if s.latestView != "" {
		s.sinceLatest.add(first, end)
	}
}

// reset discards the tracking after a rollback.
func (s *changeTracker) reset() { s.savedView, s.latestView = "", "" }

// MarkViewSavedAsSnapshot records that the named point-in-time view of the disk was saved as a
// snapshot. From then on, ChangedSinceSavedSnapshot reports the blocks written since that view.
func (d *Disk) MarkViewSavedAsSnapshot(viewName string) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if s := &d.changes; viewName != "" && s.latestView == viewName {
		s.savedView, s.sinceSaved, s.latestView, s.sinceLatest = viewName, s.sinceLatest, "", blockSet{}
	}
}

// LastSavedSnapshotName returns the name of the last PointInTimeView that was saved as a snapshot,
// or "" if the changes since then are unknown.
func (d *Disk) LastSavedSnapshotName() string {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.changes.savedView
}

// ChangedSinceSavedSnapshot returns the ranges in which the disk may differ from the named
// PointInTimeView, which was saved as a snapshot. The ranges are in ascending order. known is false
// if the changes since that PointInTimeView are not tracked.
func (d *Disk) ChangedSinceSavedSnapshot(viewName string) (spans sparse.Ranges, known bool) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if viewName == "" || d.changes.savedView != viewName {
		return nil, false
	}
	return d.spans(d.changes.sinceSaved), true
}

// ChangedSincePointInTimeView returns the ranges in which the disk has been written since the state
// that the named view shows. known is false unless that view is the most recently opened one and
// its changes are still tracked.
func (d *Disk) ChangedSincePointInTimeView(viewName string) (spans sparse.Ranges, known bool) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if viewName == "" || d.changes.latestView != viewName {
		return nil, false
	}
	return d.spans(d.changes.sinceLatest), true
}

// spans returns the byte ranges of a set in ascending order.
func (d *Disk) spans(blocks blockSet) (spans sparse.Ranges) {
	var regions []int64
	for region := range blocks {
		regions = append(regions, region)
	}
	slices.Sort(regions)
	for _, region := range regions {
		for block := region * regionBlocks; block < (region+1)*regionBlocks; block++ {
			if !blocks.has(block) {
				continue
			}
			spans = spans.Append(block*blockSize, min((block+1)*blockSize, d.size))
		}
	}
	return spans
}
