package vm

import (
	"slices"
	"sync"
	"time"
)

// delayWindow is a ring buffer of the most recent buffering delays.
type delayWindow struct {
	mu      sync.Mutex
	samples [1000]time.Duration
	n       int
}

func (d *delayWindow) add(t time.Duration) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.samples[d.n%len(d.samples)] = t
	d.n++
}

// reset discards the recorded delays.
func (d *delayWindow) reset() {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.n = 0
}

func (d *delayWindow) quantiles() (median, p99 time.Duration) {
	d.mu.Lock()
	sorted := slices.Clone(d.samples[:min(d.n, len(d.samples))])
	d.mu.Unlock()
	if len(sorted) == 0 {
		return 0, 0
	}
	slices.Sort(sorted)
	return sorted[len(sorted)/2], sorted[len(sorted)*99/100]
}
