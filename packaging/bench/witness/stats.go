package main

import (
	"slices"
	"sync"
	"time"
)

// heartbeatStats counts heartbeats and collects the witness's response times.
type heartbeatStats struct {
	mu        sync.Mutex
	sent      int
	latencies []time.Duration
}

func (t *heartbeatStats) countSent() {
	t.mu.Lock()
	t.sent++
	t.mu.Unlock()
}

func (t *heartbeatStats) addLatency(d time.Duration) {
	t.mu.Lock()
	t.latencies = append(t.latencies, d)
	t.mu.Unlock()
}

// take returns the number of heartbeats and the sorted response times, and resets both.
func (t *heartbeatStats) take() (sent int, took []time.Duration) {
	t.mu.Lock()
	defer t.mu.Unlock()
	sent, took = t.sent, t.latencies
	t.sent, t.latencies = 0, nil
	slices.Sort(took)
	return sent, took
}

func percentile(sorted []time.Duration, p float64) time.Duration {
	if len(sorted) == 0 {
		return 0
	}
	return sorted[min(len(sorted)-1, int(p*float64(len(sorted))))]
}
