package ha

import "sort"

// sentMessage records when this node sent a message. If the reply grants a lease, the lease starts
// at that send time.
type sentMessage struct {
	seq uint64
	at  Time
}

// contact records when the peer or a witness was last seen, and its incarnation (the number of its
// current process run).
type contact struct {
	id             NodeID
	lastSeen       Time
	reachableSince Time // when the peer or witness last became reachable
	boot           uint64
	fastFailover   bool // from its last Ack
}

// voters returns the peer followed by every witness in use, in a fixed order.
func (c *LeaseCore) voters() []NodeID {
	var to []NodeID
	if p := c.peer(); p != "" {
		to = append(to, p)
	}
	var witnesses []NodeID
	add := func(id NodeID) {
		if id == "" || id == FencingTiebreakerID || c.cluster.has(id) {
			return
		}
		for _, w := range witnesses {
			if w == id {
				return
			}
		}
		witnesses = append(witnesses, id)
	}
	add(c.cluster.witness())
	for i := range c.guests {
		r := c.guests[i].rec
		if r.Owner == c.self {
			add(r.Bound)
		}
		if r.Promised != 0 {
			add(r.Arbiter)
		}
	}
	sort.Slice(witnesses, func(i, j int) bool { return witnesses[i] < witnesses[j] })
	return append(to, witnesses...)
}

func (c *LeaseCore) witnessInUse(id NodeID) bool {
	if id == c.cluster.witness() {
		return true
	}
	for i := range c.guests {
		r := c.guests[i].rec
		if (r.Owner == c.self && r.Bound == id) || (r.Promised != 0 && r.Arbiter == id) {
			return true
		}
	}
	return false
}

func (c *LeaseCore) nextSeq() uint64 {
	c.seq++
	old := 0
	for old < len(c.sent) && c.now-c.sent[old].at > c.timers.lease {
		old++
	}
	c.sent = append(c.sent[old:], sentMessage{seq: c.seq, at: c.now})
	return c.seq
}

// leaseDeadline returns when a lease ends that was granted in reply to this node's message number
// seq, or 0 if that message is too old. The lease starts at the message's send time, so it never
// ends later than the granting peer or witness assumes.
func (c *LeaseCore) leaseDeadline(seq uint64, length Time) Time {
	if c.mutant.has(mutantLeaseFromReceipt) {
		return c.now + length
	}
	for i := range c.sent {
		if c.sent[i].seq == seq {
			return c.sent[i].at + length
		}
	}
	return 0
}

func (c *LeaseCore) markSeen(id NodeID, boot uint64) *contact {
	i := sort.Search(len(c.contacts), func(i int) bool { return c.contacts[i].id >= id })
	if i == len(c.contacts) || c.contacts[i].id != id {
		c.contacts = append(c.contacts, contact{})
		copy(c.contacts[i+1:], c.contacts[i:])
		c.contacts[i] = contact{id: id, reachableSince: c.now}
	} else if c.now-c.contacts[i].lastSeen > c.timers.failureTimeout {
		c.contacts[i].reachableSince = c.now
	}
	c.contacts[i].lastSeen = c.now
	c.contacts[i].boot = max(c.contacts[i].boot, boot)
	return &c.contacts[i]
}

// contact returns when the peer or witness id was last seen, and its start count (boot). If id was
// never seen, the result has this agent's start time and a boot of 0.
func (c *LeaseCore) contact(id NodeID) contact {
	for _, k := range c.contacts {
		if k.id == id {
			return k
		}
	}
	return contact{id: id, lastSeen: c.start}
}

// isReachable reports whether the peer or witness id sent a message within the failure timeout.
func (c *LeaseCore) isReachable(id NodeID) bool {
	k := c.contact(id)
	return k.boot != 0 && c.now-k.lastSeen <= c.timers.failureTimeout
}

// canSkipWitness reports whether the next heartbeat may go to the peer alone. Skipping saves
// traffic, because a witness serves many clusters, often over a slow link. All of these must hold:
//   - The peer is acknowledging heartbeats.
//   - The witness has stored the current revision of every record.
//   - The witness was sent a heartbeat within the last third of a lease.
func (c *LeaseCore) canSkipWitness() bool {
	peer := c.peer()
	if peer == "" || c.sendNow || c.now-c.witnessBeatAt >= min(c.timers.lease, Time(c.timing.Lease))/3 ||
		c.now-c.contact(peer).lastSeen > 2*c.timers.heartbeat {
		return false
	}
	for i := range c.guests {
		g := &c.guests[i]
		mine := g.rec.Owner == c.self
		if g.rec.Promised != 0 || g.rec.Handed || mine && (g.rec.Gone || g.rec.Bound != c.desiredArbiter(g) || !c.isStoredEverywhere(g)) {
			return false
		}
	}
	return true
}
