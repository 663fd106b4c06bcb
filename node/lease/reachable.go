package lease

import (
	"context"
	"time"

	"vmctl/ha"
)

// defaultWindow is the longest silence after which the peer or the witness still counts as
// reachable. It equals the failover delay at the default lease length, and does not grow with a
// longer configured lease.
var defaultWindow = ha.Time(ha.DefaultLeaseTiming().LeaseExpiryWait())

// IsVoterReachable reports whether the peer or witness whose last message arrived at lastSeen still
// counts as reachable.
func IsVoterReachable(coreStatus ha.LeaseCoreStatus, lastSeen ha.Time) bool {
	return lastSeen != 0 && coreStatus.Now-lastSeen <= min(coreStatus.FailureTimeout, defaultWindow)
}

// IsReachable reports whether a message has recently arrived from another node.
func (d *Driver) IsReachable(node string) bool {
	if d.grown.Load() {
		return d.IsPresent(node)
	}
	ctx, cancel := context.WithTimeout(context.Background(), time.Second)
	defer cancel()
	reachable := false
	err := d.WithLeaseStateMachine(ctx, func(c *ha.LeaseCore) {
		status := c.StatusForGuest("")
		reachable = IsVoterReachable(status, status.PeerLastSeen)
	})
	return err == nil && reachable
}
