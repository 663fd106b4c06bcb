package state

import (
	"sync"
	"time"

	"vmctl/vm"
)

const (
	// diskStatsTTL is how long cached disk statistics are served. It is just below the usual
	// Prometheus scrape interval of 15 s, so that each such scrape queries QEMU. IsKnownRunning
	// also assumes that QEMU stays responsive for this long after it has answered.
	diskStatsTTL = 14 * time.Second
	// runStateTTL is how long QEMU's run state is cached. A QMP event normally invalidates the
	// cached state sooner, so this limit matters only if an event was missed.
	runStateTTL = time.Minute
)

// StatusCache caches QEMU's recent answers, so that not every metrics scrape has to query QEMU and
// its guard.
type StatusCache struct {
	mu                   sync.Mutex
	disks                *vm.DiskStatsSample
	runningAt, changedAt time.Time
}

// SetDiskStats stores QEMU's disk statistics. nil means that QEMU did not answer. An older result
// never replaces a newer one, because a decreasing counter would look like a counter reset.
func (l *StatusCache) SetDiskStats(disks *vm.DiskStatsSample) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if disks == nil || l.disks == nil || disks.QueriedAt.After(l.disks.QueriedAt) {
		l.disks = disks
	}
}

// DiskStats returns the cached disk statistics, or nil if QEMU must be queried.
func (l *StatusCache) DiskStats(now time.Time) *vm.DiskStatsSample {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.disks == nil || now.Sub(l.disks.QueriedAt) >= diskStatsTTL {
		return nil
	}
	return l.disks
}

// MarkRunning records that a query sent at queriedAt found the guest running.
func (l *StatusCache) MarkRunning(queriedAt time.Time) { l.setTime(&l.runningAt, queriedAt) }

// InvalidateRunState records that the guest's run state may have changed.
func (l *StatusCache) InvalidateRunState(now time.Time) { l.setTime(&l.changedAt, now) }

func (l *StatusCache) setTime(field *time.Time, at time.Time) {
	l.mu.Lock()
	defer l.mu.Unlock()
	*field = at
}

// IsKnownRunning reports whether the guest is known to be running. If it returns false, QEMU must be
// queried.
func (l *StatusCache) IsKnownRunning(now time.Time) bool {
	responsive := l.DiskStats(now) != nil
	l.mu.Lock()
	defer l.mu.Unlock()
	return responsive && l.runningAt.After(l.changedAt) && now.Sub(l.runningAt) < runStateTTL
}
