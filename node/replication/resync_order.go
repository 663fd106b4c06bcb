package replication

import (
	"sync"
	"time"

	"vmctl/node/state"
)

const (
	// yieldingRate, in bytes per second, is left to a resync that gives way. A short one still ends, and none appears to hang.
	yieldingRate = 256 << 10
	// resyncActivePeriod is how long after its last batch a resync holds others back. One that has stalled thus holds nobody.
	resyncActivePeriod = 2 * time.Second
	// maxYieldTime is how long a resync gives way. The other one may take days, or fail again and again, and may hardly use the link.
	maxYieldTime = 10 * time.Minute
	// resyncEndedAfter is the pause after which a batch belongs to a new resync.
	resyncEndedAfter = time.Minute
)

// resyncOrder gives the link to a partner to the outdated replicas of the highest priority. The zero value is ready for concurrent use.
type resyncOrder struct {
	mu          sync.Mutex
	lastBatchAt map[resyncClass]time.Time // of the resyncs that hold others back
	spans       map[resyncClass]resyncSpan
}

// resyncSpan is the time for which the guests of a class have been resyncing without a pause.
type resyncSpan struct{ from, to time.Time }

type resyncClass struct {
	partner  string
	priority int
}

// limitOfBatch is called for each batch of a guest's resync. It returns the rate to which the others limit it, or 0 for none.
func (o *resyncOrder) limitOfBatch(guest state.State, now time.Time) int64 {
	// A held guest or a migration waits for any other copy.
	if !guest.IsReplicaOutdatedConfirmed() || guest.Record().Migration != nil {
		return 0
	}
	spec := guest.Record().Spec
	own := resyncClass{guest.Partner(), spec.Recovery.Priority}

	o.mu.Lock()
	defer o.mu.Unlock()
	if o.lastBatchAt == nil {
		o.lastBatchAt = map[resyncClass]time.Time{}
		o.spans = map[resyncClass]resyncSpan{}
	}
	if spec.Protection.ResyncRate == 0 { // a limited resync leaves room on the link anyway
		o.lastBatchAt[own] = now
	}

	span := o.spans[own]
	if now.Sub(span.to) > resyncEndedAfter {
		span.from = now
	}
	span.to = now
	o.spans[own] = span
	if now.Sub(span.from) >= maxYieldTime {
		return 0
	}

	for other, at := range o.lastBatchAt {
		if other.partner == own.partner && other.priority > own.priority && now.Sub(at) < resyncActivePeriod {
			return yieldingRate
		}
	}
	return 0
}
