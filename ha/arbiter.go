package ha

import (
	"fmt"
	"time"
)

// advanceArbiter moves one of this node's guests to the configured tiebreaker (arbiter), for
// example after the witness was replaced. Each call takes one step: first the old tiebreaker is
// removed, then the new one is added. In between, the guest cannot fail over. See "Changing the
// third vote" in ha/DESIGN.md.
func (c *LeaseCore) advanceArbiter(g *guest) {
	want, h, r := c.desiredArbiter(g), &g.hold, &g.rec
	switch {
	case r.Bound == "" && want == "":
		h.arm, h.armFor, h.armSent = 0, "", false
	case r.Bound == "":
		c.bindArbiter(g, want)
	case r.Bound == want:
		if r.Arbiter != want {
			r.Arbiter = want
			c.bumpRevision(g)
		}
	case r.Arbiter != "":
		r.Arbiter = "" // without a tiebreaker in its record the guest cannot fail over, once the peer or the witness has stored that
		c.bumpRevision(g)
		if c.mutant.has(mutantForeverAtOnce) {
			r.Bound = ""
		}
	case c.isRevisionStored(g):
		r.Bound = ""
	}
}

// desiredArbiter returns the arbiter (tiebreaker) that a guest of this node should have, or "" for
// an unprotected guest. An unprotected guest never fails over, so it needs no lease and keeps
// running when both the peer and the witness are lost.
func (c *LeaseCore) desiredArbiter(g *guest) NodeID {
	if g.rec.Level == LevelNone {
		return ""
	}
	return c.cluster.arbiter(c.self)
}

// bindArbiter begins to assign a tiebreaker (arbiter), the argument want, to a guest that has none.
// The guest's record may allow failover only once three things hold: the tiebreaker has stored the
// record, it has granted a lease, and the guard enforces that lease. onArmed completes the change.
func (c *LeaseCore) bindArbiter(g *guest, want NodeID) {
	h := &g.hold
	if h.arm != 0 && h.armFor == want {
		return
	}
	h.arm, h.armFor, h.armSent = 0, "", false
	stored, lease := h.witnessID == want && h.witnessRev == g.rec.Rev, h.witnessDeadline
	switch want {
	case FencingTiebreakerID: // needs no lease: the standby powers this node off before it takes over
		g.rec.Bound, g.rec.Arbiter = want, want
		c.bumpRevision(g)
		return
	case c.peer():
		stored, lease = h.peerRev == g.rec.Rev, h.peerDeadline
	}
	if !stored || lease-c.now <= h.leaseLength/4 {
		return
	}
	if c.mutant.has(mutantArmAtOnce) {
		g.rec.Bound, g.rec.Arbiter = want, want
		c.bumpRevision(g)
		return
	}
	c.lastArm++
	h.arm, h.armFor = c.lastArm, want
}

func (c *LeaseCore) onArmed(e GuardEnforcesLease) {
	g := c.find(e.Guest)
	if g == nil || g.rec.Owner != c.self || g.hold.arm == 0 || g.hold.arm != e.EnforcementRequestID {
		return
	}
	h := &g.hold
	g.rec.Bound, g.rec.Arbiter = h.armFor, h.armFor
	h.arm, h.armFor, h.armSent = 0, "", false
	c.bumpRevision(g)
}

func (c *LeaseCore) setCluster(e SetCluster) {
	if text := c.clusterRefusal(e.Cluster); text != "" {
		c.reply(e.ID, CodeConflict, text)
		return
	}
	if !e.Cluster.newerThan(c.cluster) {
		c.reply(e.ID, CodeConflict, fmt.Sprintf("generation %d is not newer than %d", e.Cluster.Gen, c.cluster.Gen))
		return
	}
	c.applyCluster(e.Cluster)
	c.reply(e.ID, OK, "")
}

// clusterRefusal returns why a configuration cannot be applied now, or "" if it can. In particular,
// the peer must not be replaced while it could still take a guest over.
func (c *LeaseCore) clusterRefusal(n ClusterConfig) string {
	switch {
	case !n.has(c.self):
		return fmt.Sprintf("%s is not among the nodes %v", c.self, n.Nodes)
	case n.Mode != ModeNone && n.Mode != ModeWitness && n.Mode != ModeFence && n.Mode != ModePreferredNode:
		return fmt.Sprintf("unknown mode %q", n.Mode)
	case n.Mode == ModePreferredNode && !n.has(n.Bias):
		return fmt.Sprintf("mode bias needs one of the nodes %v, not %q", n.Nodes, n.Bias)
	case n.FenceDelay < 0 || n.FenceDelay > time.Hour:
		return fmt.Sprintf("a fence delay of %v is not between 0 and 1h", n.FenceDelay)
	case n.Lease != 0 && (n.Lease < MinLease || n.Lease > MaxLease):
		return fmt.Sprintf("a lease of %v is not between %v and %v", n.Lease, MinLease, MaxLease)
	case n.Mode == ModeWitness && n.Witness == "":
		return "mode witness needs a witness"
	case n.has(n.Witness):
		return fmt.Sprintf("%s cannot be both a node and the witness", n.Witness)
	}
	oldPeer := c.peer()
	if oldPeer == "" || n.peerOf(c.self) == oldPeer {
		return ""
	}
	for i := range c.guests {
		r := c.guests[i].rec
		switch {
		case r.Gone:
		case r.Owner != c.self:
			return fmt.Sprintf("%s still owns guest %s: move or remove it first", r.Owner, r.Guest)
		case r.Bound != "" || r.Arbiter != "" || r.Promised != 0 || c.guests[i].hold.arm != 0:
			return fmt.Sprintf("the partner may take guest %s over: set the mode none first", r.Guest)
		}
	}
	return ""
}

func (c *LeaseCore) applyCluster(n ClusterConfig) {
	oldPeer := c.peer()
	c.cluster = n
	c.timers = c.timersFor(n)
	c.sendNow, c.configuredAt = true, c.now
	peer := c.peer()
	if peer == oldPeer {
		return
	}
	c.peerBeatAt, c.peerUp = c.now, false
	for i := range c.guests {
		g := &c.guests[i]
		if g.rec.Owner != c.self {
			continue
		}
		g.hold.confirmed = true
		g.hold.peerDeadline, g.hold.peerRev = 0, 0
		g.rec.Standby, g.rec.Outdated = peer, true
		c.bumpRevision(g)
	}
}
