package cluster

import (
	"sync"
	"time"
)

// Contact knows when the peer fell silent last. A connection that was cut says it much
// later.
type Contact struct {
	mu         sync.Mutex
	last, fell time.Time
}

// silence is longer than what lies between two heartbeats.
const silence = time.Second

// Heard is called for each of the peer's words.
func (c *Contact) Heard(now time.Time) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.silentFor(now) {
		c.fell = c.last
	}
	c.last = now
}

// Last is when the peer was heard last; the zero Time: never.
func (c *Contact) Last() time.Time {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.last
}

// silentFor says whether it is silent; c.mu is held.
func (c *Contact) silentFor(now time.Time) bool {
	return !c.last.IsZero() && now.Sub(c.last) > silence
}

// Silent is when it fell silent last, which it may be now; the zero Time: never.
func (c *Contact) Silent(now time.Time) time.Time {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.silentFor(now) {
		return c.last
	}
	return c.fell
}
