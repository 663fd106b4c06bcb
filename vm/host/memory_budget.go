package host

import (
	"sync"
	"time"
)

// Checkpoints need copies of guest RAM, for local guests and for the peer's. A host that is short
// of memory evicts those copies, because the OOM killer would probably pick a guest, the largest
// process. A guest that loses its copy raises an alarm and regains protection automatically,
// whereas a killed guest has lost its work.

const (
	// evictionInterval is the minimum time between two evictions, so that the kernel can free one
	// copy of guest RAM before the next is chosen.
	evictionInterval = 2 * time.Second
	// After an eviction, the guest gets no new copy of its RAM for a backoff period that doubles
	// with each eviction.
	minEvictionBackoff, maxEvictionBackoff = 30 * time.Second, 16 * time.Minute
	// evictionBackoffReset is how long after a guest's backoff has ended the budget forgets it. The
	// guest's next backoff then starts at the minimum again.
	evictionBackoffReset = time.Hour
)

const (
	mib = 1 << 20
	gib = 1 << 30
)

// DefaultMemoryReserve returns how much of a host's memory to keep free: 5%, clamped to between 256
// MiB and 2 GiB, and at most a quarter of the total.
func DefaultMemoryReserve(totalBytes int64) int64 {
	return min(max(totalBytes/20, 256*mib), 2*gib, totalBytes/4)
}

// CheckpointRAMBudget decides which copies of guest RAM this host has enough memory for.
// Checkpoints need such copies. It is safe for concurrent use.
type CheckpointRAMBudget struct {
	reserve int64 // new copies must leave this much free; eviction starts below half of it

	mu           sync.Mutex
	available    int64                      // the host's available bytes, as last reported
	lastEviction time.Time                  // time of the last eviction
	backoffs     map[string]evictionBackoff // guests whose copy was evicted
}

// NewCheckpointRAMBudget returns a budget that keeps reserve bytes of the host's memory free.
func NewCheckpointRAMBudget(reserveBytes int64) *CheckpointRAMBudget {
	return &CheckpointRAMBudget{reserve: reserveBytes, backoffs: map[string]evictionBackoff{}}
}

// evictionBackoff is a period after an eviction during which a guest gets no new copy of its RAM.
type evictionBackoff struct {
	until    time.Time
	duration time.Duration
}

// CheckpointRAMCopy is a copy of a guest's RAM held on this host.
type CheckpointRAMCopy struct {
	Guest string
	Bytes int64
}

// ReservedBytes returns the number of bytes that the budget keeps free.
func (b *CheckpointRAMBudget) ReservedBytes() int64 { return b.reserve }

// UpdateAndPickCopyToEvict records the available memory. If memory is short, it returns the largest
// of the given copies of guest RAM, which the caller must free.
func (b *CheckpointRAMBudget) UpdateAndPickCopyToEvict(now time.Time, availableBytes int64, copies []CheckpointRAMCopy) (victim CheckpointRAMCopy, evict bool) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.available = availableBytes
	for guest, w := range b.backoffs {
		if now.Sub(w.until) > evictionBackoffReset {
			delete(b.backoffs, guest)
		}
	}
	if availableBytes >= b.reserve/2 || now.Sub(b.lastEviction) < evictionInterval {
		return CheckpointRAMCopy{}, false
	}
	for _, c := range copies {
		if c.Bytes > victim.Bytes {
			victim = c
		}
	}
	if victim.Bytes == 0 {
		return CheckpointRAMCopy{}, false
	}
	duration := min(max(minEvictionBackoff, 2*b.backoffs[victim.Guest].duration), maxEvictionBackoff)
	b.lastEviction, b.backoffs[victim.Guest] = now, evictionBackoff{now.Add(duration), duration}
	return victim, true
}

// AllowedGrowthBytes returns by how many more bytes the copy of a guest's RAM may grow. A negative
// result means that the copy must be dropped. A new copy must leave ReservedBytes of the host's
// memory free. An existing copy, even a partial one, needs to leave only half as much.
func (b *CheckpointRAMBudget) AllowedGrowthBytes(guest string, hasCopy bool, now time.Time) int64 {
	b.mu.Lock()
	defer b.mu.Unlock()
	if now.Before(b.backoffs[guest].until) {
		return -1
	}
	if hasCopy {
		return max(0, b.available-b.reserve/2)
	}
	return max(0, b.available-b.reserve)
}
