package vote

import (
	"slices"

	"vmctl/ha"
)

// A witness deletes the record of a single pair's guest when a heartbeat omits its tombstone. No such heartbeat comes once
// the pair has another third vote, or has grown and lost its last seat. The sweeps delete those records.

// singlePairOf returns nil unless this voter is a witness of the cluster.
func (s *Service) singlePairOf(clusterID string) *cluster {
	s.lock()
	defer s.mu.Unlock()
	return s.singlePairs[clusterID]
}

func (c *cluster) pairRecords() []ha.GuestRecord {
	c.lock()
	defer c.unlock()
	return c.pairs[singlePair].Records()
}

// release notes that a node needs none of the records apart from those in relied, and deletes each that both its nodes have released.
// The node must have made its list after the records were taken, so that its word holds for exactly those versions.
func (c *cluster) release(node ha.NodeID, records []ha.GuestRecord, relied []ha.GuestID) {
	c.lock()
	defer c.unlock()
	records = slices.DeleteFunc(records, func(r ha.GuestRecord) bool {
		return r.Owner != node && r.Standby != node || slices.Contains(relied, r.Guest)
	})
	if delete(c.released, node); len(records) == 0 {
		return
	}
	if c.released == nil {
		c.released = map[ha.NodeID][]ha.GuestRecord{}
	}
	c.released[node] = records
	for _, r := range c.pairs[singlePair].Records() {
		if slices.Contains(c.released[r.Owner], r) && (r.Standby == "" || slices.Contains(c.released[r.Standby], r)) {
			c.step(singlePair, ha.ForgetGuest{Guest: r.Guest})
		}
	}
	if c.seatCount() == 0 {
		c.released = nil
	}
}
