package memory

import (
	"errors"
	"os"
	"sync"
	"sync/atomic"
)

// DirtyPageTracker reports the pages that a guest has written. uffd.DirtyPageTracker implements it.
type DirtyPageTracker interface {
	// Collect reports the pages that may have been written since the last Collect, and resets the
	// tracker.
	Collect(add func(first, count uint64)) error
	// Peek is like Collect but does not reset the tracker. It covers at least the pages in [first,
	// end).
	Peek(first, end uint64, add func(first, count uint64)) error
	Name() string
	Close() error
}

// sparingTracker is a DirtyPageTracker for which resetting a page has a cost.
type sparingTracker interface {
	// CollectExcept is like Collect, but may leave the hot pages dirty.
	CollectExcept(isHot func(page uint64) bool, add func(first, count uint64)) error
}

// TrackingByHashing is the name of the fallback mode, in which every page counts as dirty and is
// hashed.
const TrackingByHashing = "hashing"

// ErrMissedWrite is returned when IncrementalRAMCopier.CheckDirtyTracking finds a changed page that the dirty
// page tracker reports as clean.
var ErrMissedWrite = errors.New("the audit found a changed page that dirty page tracking had missed")

// DirtyTrackingStatus describes how a guest's dirty pages are found.
type DirtyTrackingStatus struct {
	Name   string // the tracker's name or TrackingByHashing; empty if no IncrementalRAMCopier exists
	Reason error  // why all memory is hashed instead of tracked
}

// DirtyLog shares one DirtyPageTracker among all Copiers of a guest, for the lifetime of its QEMU.
// The tracker runs only while an IncrementalRAMCopier exists. A DirtyLog is safe for concurrent use.
type DirtyLog struct {
	pages      uint64
	open       func() (DirtyPageTracker, error)
	onFallback func(reason error)
	tracking   atomic.Pointer[DirtyTrackingStatus]

	mu      sync.Mutex
	tracker DirtyPageTracker // if nil, every page is dirty
	failed  error            // why tracking is permanently disabled
	// retries counts the chances to retry starting the tracker. After a post-copy migration, the
	// tracker cannot start until QEMU has cleaned up.
	retries int
	copiers int
	cursors map[*cursor]struct{}
}

// cursor accumulates the pages dirtied since one reader's last fetch. DirtyLog.mu guards it.
type cursor struct {
	dirty *PageSet
	all   bool
}

// NewDirtyLog returns a log for an image with the given number of pages. onFallback is called once
// if a running tracker fails, and must not call the log's methods.
func NewDirtyLog(pages uint64, openTracker func() (DirtyPageTracker, error), onFallback func(reason error)) *DirtyLog {
	l := &DirtyLog{pages: pages, open: openTracker, onFallback: onFallback, cursors: map[*cursor]struct{}{}}
	l.tracking.Store(&DirtyTrackingStatus{})
	return l
}

// NewAlwaysDirtyLog returns a log in which every page is always dirty.
func NewAlwaysDirtyLog(pages uint64) *DirtyLog {
	return NewDirtyLog(pages, func() (DirtyPageTracker, error) { return nil, errors.New("there is no tracker") }, nil)
}

// NewManualDirtyLog returns a log without automatic tracking. Whoever writes to the image must call
// MarkDirty.
func NewManualDirtyLog(pages uint64) *DirtyLog {
	l := NewDirtyLog(pages, nil, nil)
	l.tracker, l.copiers = manualTracker{}, 1
	return l
}

type manualTracker struct{}

func (manualTracker) Collect(func(first, count uint64)) error             { return nil }
func (manualTracker) Peek(_, _ uint64, _ func(first, count uint64)) error { return nil }
func (manualTracker) Name() string                                        { return "marks" }
func (manualTracker) Close() error                                        { return nil }

// PageCount returns the number of pages in the image.
func (l *DirtyLog) PageCount() uint64 { return l.pages }

// TrackingStatus returns the current tracking mode. It never blocks.
func (l *DirtyLog) TrackingStatus() DirtyTrackingStatus { return *l.tracking.Load() }

// MarkDirty marks pages as dirty whose writes the tracker cannot see.
func (l *DirtyLog) MarkDirty(runs ...PageRun) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, run := range runs {
		l.add(run.First, run.Count)
	}
}

// MarkAllDirty marks every page as dirty.
func (l *DirtyLog) MarkAllDirty() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.markAll()
}

func (l *DirtyLog) markAll() {
	for c := range l.cursors {
		c.all = true
	}
}

func (l *DirtyLog) add(first, count uint64) {
	for c := range l.cursors {
		if c.dirty.Add(PageRun{first, count}) != nil {
			c.all = true
		}
	}
}

// subscribe starts the tracker if necessary, and returns a cursor that collects dirty pages for one
// IncrementalRAMCopier. If from is a cursor of this log, the new cursor starts with a copy of its dirty pages.
// Otherwise every page starts dirty.
func (l *DirtyLog) subscribe(from *cursor) *cursor {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.copiers++; l.tracker == nil {
		l.start()
	}
	c := &cursor{dirty: NewPageSet(l.pages), all: true}
	if _, ours := l.cursors[from]; ours {
		c.all = from.all
		c.dirty.Merge(from.dirty)
	}
	l.cursors[c] = struct{}{}
	return c
}

func (l *DirtyLog) start() {
	l.markAll()
	err := l.failed
	if err == nil {
		var tracker DirtyPageTracker
		if tracker, err = l.open(); err == nil {
			l.tracker = tracker
			l.tracking.Store(&DirtyTrackingStatus{Name: tracker.Name()})
			return
		}
	}
	l.tracking.Store(&DirtyTrackingStatus{TrackingByHashing, err})
}

// release stops the dirty page tracker if the calling IncrementalRAMCopier was its last user. The IncrementalRAMCopier's set of
// dirty pages (its cursor) remains until remove is called.
func (l *DirtyLog) release() (err error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.copiers--; l.copiers > 0 {
		return nil
	}
	l.tracking.Store(&DirtyTrackingStatus{})
	if l.tracker != nil {
		err, l.tracker = l.tracker.Close(), nil
	}
	return err
}

func (l *DirtyLog) remove(c *cursor) {
	l.mu.Lock()
	defer l.mu.Unlock()
	delete(l.cursors, c)
}

// fetch moves a cursor's dirty pages into pending, and reports whether all pages are dirty. For a
// paused guest it does not write-protect the pages again, which keeps the pause short. isHot may be nil.
func (l *DirtyLog) fetch(c *cursor, stopped bool, isHot func(page uint64) bool, pending *PageSet) (all bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.tracker == nil && l.failed == nil && !stopped {
		if l.retries++; l.retries&(l.retries-1) == 0 { // exponential backoff
			l.start()
		}
	}
	if l.tracker != nil && stopped {
		l.fallBackOnError(l.tracker.Peek(0, l.pages, func(first, count uint64) { c.all = c.all || pending.Add(PageRun{first, count}) != nil }))
	} else if sparing, ok := l.tracker.(sparingTracker); ok && isHot != nil {
		l.fallBackOnError(sparing.CollectExcept(isHot, l.add))
	} else if l.tracker != nil {
		l.fallBackOnError(l.tracker.Collect(l.add))
	}
	pending.Merge(c.dirty)
	c.dirty.Reset()
	all, c.all = c.all || l.tracker == nil, false
	return all
}

// dirtyIn returns the pages of one block that are dirty for a cursor, without consuming them.
func (l *DirtyLog) dirtyIn(c *cursor, block uint64) (pages uint64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	start := block * blockPages
	if l.tracker != nil {
		l.fallBackOnError(l.tracker.Peek(start, start+blockPages, func(first, count uint64) {
			if end := first + count; end > start && first < start+blockPages {
				pages |= lowBits(end-start) &^ lowBits(max(first, start)-start)
			}
		}))
	}
	if c.all || l.tracker == nil {
		return lowBits(blockPages)
	}
	return pages | c.dirty.words[block]
}

// disableTracker stops the dirty page tracker, if one is running. Changed pages are then found by
// hashing all memory.
func (l *DirtyLog) disableTracker(reason error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.tracker != nil {
		l.fallBackOnError(reason)
	}
}

// fallBackOnError switches to hashing for the rest of QEMU's lifetime if err is not nil. The caller
// must hold l.mu.
func (l *DirtyLog) fallBackOnError(err error) {
	if err == nil {
		return
	}
	l.failed, l.tracker = errors.Join(err, l.tracker.Close()), nil
	l.tracking.Store(&DirtyTrackingStatus{TrackingByHashing, l.failed})
	l.markAll()
	if l.onFallback != nil && !errors.Is(err, os.ErrProcessDone) {
		l.onFallback(l.failed)
	}
}
