package ha

import "time"

// The lease length is a cluster setting (ClusterConfig.Lease) that can change while guests run.
// Before a failover, the peer and the witness wait for the length in their own copy of the guest's
// record, so the owner's leases must never outlast that length. The owner follows two rules:
//   - It uses a longer lease only from a granter that has stored the longer length.
//   - It records a shorter length only when all of its current leases end within that length.
//
// See "Length of a lease" in ha/DESIGN.md.

// Limits of the configurable lease length. On a busy host a shorter lease would expire before the
// next acknowledgement. A longer one would make failover too slow to be useful.
const (
	MinLease = 500 * time.Millisecond
	MaxLease = 30 * time.Second
)

// timers holds the durations derived from the configured lease length.
type timers struct {
	lease Time
	// heartbeat is the heartbeat interval. It shrinks for a short lease but does not grow for a
	// long one, so that connections stay up.
	heartbeat      Time
	failureTimeout Time // a node unreachable for longer holds no valid lease
}

func (v *voter) timersFor(c ClusterConfig) timers {
	lease := v.leaseOrDefault(c.Lease)
	return timers{lease: lease, heartbeat: min(Time(v.timing.Heartbeat), lease/5), failureTimeout: v.maxWindow(v.windowFor(c.Lease))}
}

func (v *voter) leaseOrDefault(length time.Duration) Time {
	if length == 0 {
		length = v.timing.Lease
	}
	return Time(length)
}

// longerLease returns the longer of two lease lengths, or a if they are equal. Zero means the
// default length.
func (v *voter) longerLease(a, b time.Duration) time.Duration {
	if v.leaseOrDefault(b) > v.leaseOrDefault(a) {
		return b
	}
	return a
}

// windowOf returns how long the owner may keep running the guest after a lease renewal: the lease
// length in the record r, plus safety margins.
func (v *voter) windowOf(r *GuestRecord) Time { return v.windowFor(r.Lease) }

func (v *voter) windowFor(length time.Duration) Time {
	if length == 0 || length == v.timing.Lease {
		return v.window
	}
	t := v.timing
	t.Lease = length
	return Time(t.LeaseExpiryWait())
}

// maxWindow returns the longest time for which any guest may keep running after a lease renewal,
// but at least w.
func (v *voter) maxWindow(w Time) Time {
	for i := range v.guests {
		w = max(w, v.windowOf(&v.guests[i].rec))
	}
	return w
}

// adjustLeaseLength copies the cluster's configured lease length into the record of a guest that
// this node owns. A shorter length is copied only when no lease can outlast it any more.
func (g *guest) adjustLeaseLength(c *LeaseCore) {
	r, h, want := &g.rec, &g.hold, c.timers.lease
	if r.Lease == c.cluster.Lease {
		return
	}
	if c.leaseOrDefault(r.Lease) > want && !c.mutant.has(mutantShortenAtOnce) {
		last := max(h.peerDeadline, h.witnessDeadline)
		if h.deadline != Forever {
			last = max(last, h.deadline)
		}
		if r.Taking || last > c.now+want || c.now <= max(h.quietUntil, c.start+c.windowOf(r)) {
			return // a longer lease may still be valid, possibly one from before the agent restarted
		}
	}
	r.Lease = c.cluster.Lease
	c.bumpRevision(g)
	h.leaseRev = r.Rev
}
