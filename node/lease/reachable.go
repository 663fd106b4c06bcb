package lease

import (
	"time"

	"vmctl/ha"
)

// maxSilence is the longest silence after which a node or a witness still counts as reachable. It
// equals the failover delay at the default lease length, and does not grow with a longer lease.
var maxSilence = ha.DefaultLeaseTiming().LeaseExpiryWait()

// silenceLimit returns how long a voter of a core may be silent and still count as reachable.
func silenceLimit(status ha.LeaseCoreStatus) time.Duration {
	return min(time.Duration(status.FailureTimeout), maxSilence)
}

// IsReachable reports whether a message has recently arrived from the named node. It never waits for
// the state machine. Its verdict informs commands, replication and display, but never a failover.
func (d *Driver) IsReachable(node string) bool {
	return time.Since(d.lastSeen(node)) <= time.Duration(d.silenceLimit.Load())
}

// updateSilenceLimit makes IsReachable follow a short lease of a pair. In a grown cluster, d.core has the
// default lease, which suits the slow pings between nodes that share no guest.
func (d *Driver) updateSilenceLimit() {
	d.silenceLimit.Store(int64(silenceLimit(d.core.StatusForGuest(""))))
}

// IsVoterReachable applies the rule of IsReachable to a core's status, in which the last message from
// its partner or third vote has the time lastSeen.
func IsVoterReachable(status ha.LeaseCoreStatus, lastSeen ha.Time) bool {
	return lastSeen != 0 && time.Duration(status.Now-lastSeen) <= silenceLimit(status)
}
