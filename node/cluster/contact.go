package cluster

import (
	"sync"
	"time"
)

// PeerLastSeenTracker records when the peer's last message arrived, and when the peer last went
// silent. Silence reveals a dead peer much sooner than a broken TCP connection does.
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

// isSilent reports whether the peer's last message is older than silenceThreshold. The caller must
// hold c.mu.
func (c *PeerLastSeenTracker) isSilent(now time.Time) bool {
	return !c.last.IsZero() && now.Sub(c.last) > silenceThreshold
}

// LastContactLossTime returns when messages from the peer last stopped arriving, whether or not
// they have resumed since. It returns the zero Time if they have never stopped.
func (c *PeerLastSeenTracker) LastContactLossTime(now time.Time) time.Time {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.isSilent(now) {
		return c.last
	}
	return c.lastSilence
}
