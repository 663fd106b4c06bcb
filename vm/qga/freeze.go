package qga

import (
	"context"
	"time"
)

// freezeTimeout is how long the guest may take to flush its file systems.
const freezeTimeout = 15 * time.Second

// Freeze flushes and freezes the guest's file systems and returns their number. Until they are
// thawed, the agent rejects most other commands. The file systems may be frozen even after an
// error.
func (c *Client) Freeze(ctx context.Context) (fileSystems int, err error) {
	err = c.executeWithTimeout(ctx, freezeTimeout, "guest-fsfreeze-freeze", nil, &fileSystems)
	return fileSystems, err
}

// Thaw unfreezes the guest's file systems and returns how many were frozen.
func (c *Client) Thaw(ctx context.Context) (fileSystems int, err error) {
	err = c.execute(ctx, "guest-fsfreeze-thaw", nil, &fileSystems)
	return fileSystems, err
}

// IsFrozen reports whether the agent has frozen the guest's file systems.
func (c *Client) IsFrozen(ctx context.Context) (bool, error) {
	var status string
	err := c.execute(ctx, "guest-fsfreeze-status", nil, &status)
	return status == "frozen", err
}
