package state

import (
	"context"
	"sync"
	"time"

	"vmctl/vm/qga"
)

// Memory usage is polled every memoryPollInterval, and a result stays valid for maxMemoryAge.
const (
	memoryEvery = 30 * time.Second
	memoryCount = 2 * time.Minute
)

// MemoryUsage caches the guest's memory usage, as reported by the guest agent.
type Inside struct {
	mu    sync.Mutex
	used  float64
	said  time.Time // time of the last result; zero if none
	asked time.Time
}

// Refresh queries the guest agent, unless it was queried recently.
func (i *Inside) Ask(ctx context.Context, client *qga.Client) {
	now := time.Now()
	i.mu.Lock()
	just := now.Sub(i.asked) < memoryEvery
	if !just {
		i.asked = now
	}
	i.mu.Unlock()
	if just {
		return
	}
	used, err := client.MemoryUsed(ctx)
	if err != nil {
		return // the guest agent may forbid file reads, or the guest OS lacks the file
	}
	i.mu.Lock()
	defer i.mu.Unlock()
	i.used, i.said = used, time.Now()
}

// UsedFraction returns the fraction of its memory that the guest uses, or nil if there is no recent
// result.
func (i *Inside) MemoryUsed() *float64 {
	i.mu.Lock()
	defer i.mu.Unlock()
	if i.said.IsZero() || time.Since(i.said) > memoryCount {
		return nil
	}
	used := i.used
	return &used
}
