package qga

import (
	"context"
	"time"
)

// Ping checks that the agent responds.
func (c *Client) Ping(ctx context.Context) error { return c.execute(ctx, "guest-ping", nil, nil) }

// Time returns the time on the guest's clock.
func (c *Client) Time(ctx context.Context) (time.Time, error) {
	var ns int64
	if err := c.execute(ctx, "guest-get-time", nil, &ns); err != nil {
		return time.Time{}, err
	}
	return time.Unix(0, ns), nil
}

// SetTime sets the guest's clock. The agent may return an *Error although the clock was set, if it
// could not also write the RTC. Call Time to check.
func (c *Client) SetTime(ctx context.Context, t time.Time) error {
	return c.execute(ctx, "guest-set-time", map[string]any{"time": t.UnixNano()}, nil)
}
