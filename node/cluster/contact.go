package cluster

import (
	"sync"
	"time"
)

// PeerLastSeenTracker tracks when messages from the peer last arrived and when they last stopped.
// Waiting for a connection to break would reveal a dead peer only much later.
type PeerLastSeenTracker struct {
	mu                sync.Mutex
	last, lastSilence time.Time
}

// silenceThreshold is how long no message may arrive before the peer counts as silent. It is longer
// than the interval between two heartbeats.
const silenceThreshold = time.Second

// MarkSeen records that a message from the peer arrived at now.
func (c *PeerLastSeenTracker) MarkSeen(now time.Time) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.isSilent(now) {
		c.lastSilence = c.last
	}
	c.last = now
}

// LastSeen returns when the peer's last message arrived, or the zero Time if none has.
func (c *PeerLastSeenTracker) LastSeen() time.Time {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.last
}

// isSilent reports whether the peer is currently silent. The caller must hold c.mu.
func (c *PeerLastSeenTracker) isSilent(now time.Time) bool {
	return !c.last.IsZero() && now.Sub(c.last) > silenceThreshold
}

// LastContactLossTime returns the start of the peer's most recent silence, which may still last. It
// returns the zero Time if the peer has never gone silent.
func (c *PeerLastSeenTracker) LastContactLossTime(now time.Time) time.Time {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.isSilent(now) {
		return c.last
	}
	return c.lastSilence
}
