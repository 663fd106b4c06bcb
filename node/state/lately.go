package state

import (
	"sync"
	"time"

	"vmctl/vm"
)

const (
	// diskStatsTTL is how long cached disk statistics are served. It is just below the usual
	// Prometheus scrape interval of 15 s, so that each such scrape queries QEMU. QEMU is assumed to
	// be responsive for the same time.
	disksFor = 14 * time.Second
	// runStateTTL limits how long a run state change stays unnoticed if its event was missed.
	runsFor = time.Minute
)

// StatusCache caches QEMU's recent answers, so that not every metrics scrape has to query QEMU and
// its guard.
type Lately struct {
	mu            sync.Mutex
	disks         *vm.UsageDisks
	runs, changed time.Time
}

// SetDisks stores QEMU's disk statistics. nil means that QEMU did not answer. An older result never
// replaces a newer one, because a decreasing counter would look like a counter reset.
func (l *Lately) Answered(disks *vm.UsageDisks) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if disks == nil || l.disks == nil || disks.Asked.After(l.disks.Asked) {
		l.disks = disks
	}
}

// Disks returns the cached disk statistics, or nil if QEMU must be queried.
func (l *Lately) Disks(now time.Time) *vm.UsageDisks {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.disks == nil || now.Sub(l.disks.Asked) >= disksFor {
		return nil
	}
	return l.disks
}

// MarkRunning records that a query sent at the given time found the guest running.
func (l *Lately) Ran(asked time.Time) { l.note(&l.runs, asked) }

// MarkChanged records that the guest's run state may have changed.
func (l *Lately) Changed(now time.Time) { l.note(&l.changed, now) }

func (l *Lately) note(what *time.Time, at time.Time) {
	l.mu.Lock()
	defer l.mu.Unlock()
	*what = at
}

// IsRunning reports whether the guest is known to be running. If it returns false, QEMU must be
// queried.
func (l *Lately) Runs(now time.Time) bool {
	answers := l.Disks(now) != nil
	l.mu.Lock()
	defer l.mu.Unlock()
	return answers && l.runs.After(l.changed) && now.Sub(l.runs) < runsFor
}
