package lease

import (
	"context"
	"time"

	"vmctl/ha"
)

// defaultWindow is the protocol's window at the default lease duration. A voter that has been
// silent for longer is shown as unreachable, even if a long lease makes the protocol wait longer.
var usualWindow = ha.Time(ha.DefaultTiming().Window())

// IsRecent reports whether a voter last seen at lastSeen still counts as reachable.
func Recently(core ha.Status, heard ha.Time) bool {
	return heard != 0 && core.Now-heard <= min(core.Patience, usualWindow)
}

// IsPeerReachable reports whether the lease core has recently received a message from the peer.
func (d *Decider) PeerHeard() bool {
	ctx, cancel := context.WithTimeout(context.Background(), time.Second)
	defer cancel()
	heard := false
	err := d.Inspect(ctx, func(c *ha.Core) {
		status := c.StatusOf("")
		heard = Recently(status, status.PeerHeard)
	})
	return err == nil && heard
}
