package vm

import (
	"slices"
	"sync"
	"time"
)

// delayWindow is a ring buffer of the most recent buffering delays.
type delays struct {
	mu   sync.Mutex
	last [1000]time.Duration
	n    int
}

func (d *delays) add(t time.Duration) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.last[d.n%len(d.last)] = t
	d.n++
}

// reset discards the samples, for when they no longer predict future delays.
func (d *delays) forget() {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.n = 0
}

func (d *delays) quantiles() (median, p99 time.Duration) {
	d.mu.Lock()
	known := slices.Clone(d.last[:min(d.n, len(d.last))])
	d.mu.Unlock()
	if len(known) == 0 {
		return 0, 0
	}
	slices.Sort(known)
	return known[len(known)/2], known[len(known)*99/100]
}
