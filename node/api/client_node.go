package api

import (
	"context"
	"fmt"
	"net/http"
)

// Maintenance turns the node's maintenance mode on or off.
func (c *Client) Maintenance(ctx context.Context, enable bool) (out MaintenanceResult, err error) {
	return out, c.call(ctx, http.MethodPost, "/v1/node/maintenance", map[string]bool{"on": enable}, &out)
}

// Emptying returns the progress of moving all guests off the node for maintenance or shutdown.
func (c *Client) Emptying(ctx context.Context) (out DrainProgress, err error) {
	return out, c.call(ctx, http.MethodGet, "/v1/node/emptying", nil, &out)
}

// Shutdown drains the node and stops its agent.
func (c *Client) Shutdown(ctx context.Context) (out NodeShutdownResult, err error) {
	return out, c.call(ctx, http.MethodPost, "/v1/node/shutdown", nil, &out)
}

// NotifyTest sends a test notification to every configured webhook, mail address, program and
// system log.
func (c *Client) NotifyTest(ctx context.Context) (out []NotifyTest, err error) {
	return out, c.call(ctx, http.MethodPost, "/v1/node/notify-test", nil, &out)
}

// Unregistered lists the guests whose files are on the node but which are missing from its
// database.
func (c *Client) Unregistered(ctx context.Context) (out []UnregisteredGuest, err error) {
	return out, c.call(ctx, http.MethodGet, "/v1/node/unregistered", nil, &out)
}

// Register creates a guest from the files of an unregistered guest.
func (c *Client) Register(ctx context.Context, uuidOrName string, option RegisterOptions) (out VM, err error) {
	return out, c.callVM(ctx, http.MethodPost, "node/unregistered", uuidOrName, "", option, &out)
}

// RemoveKept deletes diverged disks, the copy of a guest's disks that its former owner set aside
// after a failover. divergedEpoch selects the copy; see DivergedDisks.Epoch. If localOnly is set, only the
// node that receives the call deletes it.
func (c *Client) RemoveKept(ctx context.Context, guestName string, divergedEpoch uint64, localOnly bool) error {
	return c.callVM(ctx, http.MethodDelete, "vms", guestName, fmt.Sprintf("/kept/%d?here=%t", divergedEpoch, localOnly), nil, nil)
}
