package state

import (
	"context"
	"sync"
	"time"

	"vmctl/vm/qga"
)

// Memory usage is polled every memoryPollInterval, and a result stays valid for maxMemoryAge.
const (
	memoryPollInterval = 30 * time.Second
	maxMemoryAge       = 2 * time.Minute
)

// MemoryUsageCache caches the guest's memory usage, as reported by the guest agent.
type MemoryUsageCache struct {
	mu      sync.Mutex
	used    float64
	updated time.Time // time of the last result; zero if none
	polled  time.Time
}

// Refresh queries the guest agent, unless it was queried recently.
func (i *MemoryUsageCache) Refresh(ctx context.Context, client *qga.Client) {
	now := time.Now()
	i.mu.Lock()
	recent := now.Sub(i.polled) < memoryPollInterval
	if !recent {
		i.polled = now
	}
	i.mu.Unlock()
	if recent {
		return
	}
	used, err := client.MemoryUsedFraction(ctx)
	if err != nil {
		return // the guest agent may forbid file reads, or the guest OS lacks the file
	}
	i.mu.Lock()
	defer i.mu.Unlock()
	i.used, i.updated = used, time.Now()
}

// UsedFraction returns the fraction of its memory that the guest uses, or nil if there is no recent
// result.
func (i *MemoryUsageCache) UsedFraction() *float64 {
	i.mu.Lock()
	defer i.mu.Unlock()
	if i.updated.IsZero() || time.Since(i.updated) > maxMemoryAge {
		return nil
	}
	used := i.used
	return &used
}
