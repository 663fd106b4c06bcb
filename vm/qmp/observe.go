package qmp

import "strings"

// QEMU sends events and replies in order. When a command has returned, the methods in this file therefore
// reflect everything that happened before its reply, and can replace a query.

func (c *Client) observe(event string) {
	switch {
	case event == "RESUME":
		c.running.Store(true)
	case event == "STOP", event == "SUSPEND", event == "SHUTDOWN", event == "GUEST_PANICKED":
		c.running.Store(false)
	case strings.HasPrefix(event, "BLOCK_JOB_"):
		c.jobEvents.Add(1)
	}
}

// IsKnownToRun reports whether QEMU has resumed the guest, and has reported no reason to stop since.
func (c *Client) IsKnownToRun() bool { return c.running.Load() }

// BlockJobEvents counts the events with which block jobs have become ready, failed or ended.
func (c *Client) BlockJobEvents() uint64 { return c.jobEvents.Load() }
