package lease

import (
	"context"
	"time"

	"vmctl/ha"
)

// defaultWindow is the protocol's window at the default lease duration. A voter that has been
// silent for longer is shown as unreachable, even if a long lease makes the protocol wait longer.
var defaultWindow = ha.Time(ha.DefaultTiming().Window())

// IsRecent reports whether a voter last seen at lastSeen still counts as reachable.
func IsRecent(core ha.Status, lastSeen ha.Time) bool {
	return lastSeen != 0 && core.Now-lastSeen <= min(core.FailureTimeout, defaultWindow)
}

// IsPeerReachable reports whether the lease core has recently received a message from the peer.
func (d *Driver) IsPeerReachable() bool {
	ctx, cancel := context.WithTimeout(context.Background(), time.Second)
	defer cancel()
	reachable := false
	err := d.Inspect(ctx, func(c *ha.Core) {
		status := c.StatusOf("")
		reachable = IsRecent(status, status.PeerLastSeen)
	})
	return err == nil && reachable
}
