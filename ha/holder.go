package ha

import "fmt"

// stepOwner advances the state machine for one guest that this node owns.
func (c *Core) hold(g *guest) {
	if g.rec.Gone {
		c.settled(g)
		return
	}
	c.turn(g)
	g.fit(c)
	c.settled(g)
	c.lease(g)
}

// onAck records the leases that an Ack grants and the revisions that it confirms as stored.
func (c *Core) acked(m Ack) {
	for i := range c.guests {
		if g := &c.guests[i]; g.rec.Handed && m.From == c.peer() && g.part != nil && g.hold.given != 0 && m.Seq >= g.hold.given {
			g.rec.Handed = false
		}
	}
	for i := range m.Grants {
		grant := &m.Grants[i]
		if !grant.OK {
			c.learn(grant.Record)
			continue
		}
		g := c.find(grant.Guest)
		if g == nil || g.rec.Owner != c.self || g.rec.Epoch != grant.Epoch {
			continue
		}
		if g.rec.Gone && m.From == c.peer() {
			g.hold.goneBoot, g.hold.goneBeat = m.FromBoot, m.Beat
		}
		var deadline Time
		if grant.Rev >= g.hold.leaseRev || c.mutant.has(mutantAnyLength) { // otherwise the voter waits for a different lease length
			g.hold.length = c.pace.leaseBy(m.Lengths, Time(c.timing.Lease))
			deadline = c.leaseFrom(m.Seq, g.hold.length)
		}
		c.grantedBy(g, m.From, grant.Rev, deadline)
	}
	for _, r := range m.Records {
		c.learn(r)
	}
}

func (c *Core) grantedBy(g *guest, from NodeID, rev uint64, deadline Time) {
	h := &g.hold
	switch from {
	case c.peer():
		h.peer = max(h.peer, deadline)
		h.peerRev = max(h.peerRev, rev)
	case c.leaser(g):
		if h.from != from {
			h.from, h.witness, h.witnessRev = from, 0, 0
		}
		h.witness = max(h.witness, deadline)
		h.witnessRev = max(h.witnessRev, rev)
	default:
		return
	}
	h.sure = true
}

// leaseArbiter returns the arbiter whose acknowledgements count for the guest: the one that the
// guest is bound to, or else the one that it is about to be bound to.
func (c *Core) leaser(g *guest) NodeID {
	if g.rec.Bound != "" {
		return g.rec.Bound
	}
	return c.wants(g)
}

// isRevisionStored reports whether at least one voter that a claim would need has stored the
// owner's current revision.
func (c *Core) known(g *guest) bool {
	h := &g.hold
	if g.rec.Bound == "" && g.rec.Arbiter == "" {
		return true // no claim is possible
	}
	if c.mutant.has(mutantKnownAnyRevision) && (h.peerRev > 0 || h.from == g.rec.Bound && h.witnessRev > 0) {
		return true
	}
	return h.peerRev == g.rec.Rev || (h.from == g.rec.Bound && h.witnessRev == g.rec.Rev) ||
		(g.rec.Bound == FenceVote && h.offRev == g.rec.Rev)
}

// isStoredEverywhere reports whether every voter of the guest has stored the current revision.
func (c *Core) both(g *guest) bool {
	h := &g.hold
	return h.peerRev == g.rec.Rev && (g.rec.Bound == "" || (h.from == g.rec.Bound && h.witnessRev == g.rec.Rev))
}

// reportSettled emits ReplicaDetached, ReplicaAttached and Settled once the other voters have
// stored the revision that each depends on.
func (c *Core) settled(g *guest) {
	known := c.known(g)
	g.rec.Alone = g.rec.Bound == FenceVote && g.rec.Outdated && (known || g.rec.Alone)
	if g.hold.detach && g.rec.Outdated && (known || g.rec.Alone || c.mutant.has(mutantDetachAtOnce)) {
		g.hold.detach = false
		c.do(Detached{Guest: g.rec.Guest, Epoch: g.rec.Epoch})
	}
	if g.hold.attach && !g.rec.Outdated && g.hold.peerRev == g.rec.Rev {
		g.hold.attach = false
		c.do(Attached{Guest: g.rec.Guest, Epoch: g.rec.Epoch})
	}
	if known && g.hold.settled < g.rec.Rev {
		g.hold.settled = g.rec.Rev
		c.do(Settled{Guest: g.rec.Guest, Epoch: g.rec.Epoch, Rev: g.rec.Rev})
	}
}

// deadline returns until when the acknowledgements received allow the guest to run, or 0 if it may
// not run.
func (c *Core) deadline(g *guest) Time {
	h := &g.hold
	if g.rec.Owner != c.self || g.rec.Gone {
		return 0
	}
	if c.unleased(g) {
		if h.sure || c.peer() == "" || c.mutant.has(mutantNoColdStartWait) || (!perhapsTaken(c, g) && c.now-c.start > Time(c.timing.Grace)) {
			return Forever
		}
		return 0
	}
	if c.leaser(g) == c.peer() { // in ModeBias the peer waits only for its own leases, not a former witness's
		return h.peer
	}
	return max(h.peer, h.witness)
}

// mayHaveFailedOver reports whether the peer may have fenced this node and taken the guest over
// while this node was down.
func perhapsTaken(c *Core, g *guest) bool {
	return g.rec.Bound == FenceVote && !g.rec.Alone && !c.mutant.has(mutantFencedColdStart)
}

// inStartupGrace reports whether this node has just started and will run the guest without a lease
// as soon as the peer answers or Timing.Grace has passed.
func starts(c *Core, g *guest) bool {
	return c.unleased(g) && !perhapsTaken(c, g) && c.now-c.start <= Time(c.timing.Grace)
}

// needsNoLease reports whether the guest runs without a lease, because the peer cannot take it over
// while this node is powered on.
func (c *Core) unleased(g *guest) bool {
	return (g.rec.Bound == "" || g.rec.Bound == FenceVote) && g.hold.arm == 0
}

// publishLease emits Renew when the guest's deadline has advanced, or TakeOver for the first lease
// of a new owner.
func (c *Core) lease(g *guest) {
	h, r := &g.hold, g.rec
	d := c.deadline(g)
	if d <= c.now {
		c.explain(g, Waiting, func() string { return c.whyUnleased(g) })
		return
	}
	if c.now <= h.quiet {
		return
	}
	switch {
	case r.Taking && !h.takeSent:
		h.takeSent, h.deadline = true, d
		c.do(TakeOver{Guest: r.Guest, Epoch: r.Epoch, Deadline: d, Run: r.Run, Level: r.Level})
	case d > h.deadline || (h.arm != 0 && !h.armSent) || (d == Forever && c.now-h.renewed > Time(c.timing.Lease)/2):
		// Forever is repeated periodically, in case the guard missed it.
		h.deadline, h.renewed = d, c.now
		h.armSent = h.arm != 0
		c.do(Renew{Guest: r.Guest, Epoch: r.Epoch, Deadline: d, Arm: h.arm})
	}
	if d == Forever {
		if c.shot.id != 0 && (c.stalled(g) || c.exposed(g)) {
			return // keep the verdict about the fence operation
		}
		c.explain(g, NoLeased, func() string {
			if r.Bound == FenceVote {
				return fmt.Sprintf("runs without a lease: %s switches this node off before it takes the guest over", c.peer())
			}
			return "runs without a lease: there is no automatic takeover"
		})
		return
	}
	c.explain(g, Leased, func() string {
		if c.leaser(g) == c.peer() {
			return fmt.Sprintf("runs with leases from %s", c.peer())
		}
		return fmt.Sprintf("runs with leases from %s or %s", c.peer(), c.leaser(g))
	})
}

func (c *Core) whyUnleased(g *guest) string {
	switch {
	case g.rec.Bound == FenceVote && !g.rec.Alone:
		return fmt.Sprintf("this node just started: waiting for %s, which may have taken the guest over", c.peer())
	case c.leaser(g) == c.peer() && g.rec.Bound != "":
		return fmt.Sprintf("%s does not confirm the lease of epoch %d", c.peer(), g.rec.Epoch)
	case c.unleased(g):
		return fmt.Sprintf("this node just started: waiting up to %v for %s to confirm that it did not promote the guest", c.timing.Grace, c.peer())
	}
	return fmt.Sprintf("neither %s nor %s acknowledges the lease of epoch %d", c.peer(), c.leaser(g), g.rec.Epoch)
}

// onReplicaState marks the standby's replica outdated or in sync, as the replication engine
// reports.
func (c *Core) replicaState(e ReplicaState) {
	g := c.find(e.Guest)
	if g == nil || g.rec.Owner != c.self || g.rec.Epoch != e.Epoch || g.rec.Gone {
		return
	}
	g.hold.attach, g.hold.detach = e.InSync, !e.InSync
	if e.InSync {
		if g.rec.Outdated {
			g.rec.Outdated = false
			c.changed(g)
		}
		return
	}
	if !g.rec.Outdated {
		g.rec.Outdated = true
		c.changed(g)
	}
}

// bumpRevision numbers a change to an owned record and has it sent to the other voters immediately.
func (c *Core) changed(g *guest) {
	g.rec.Rev++
	c.urgent = true
}

func (c *Core) takenOver(e TakenOver) {
	g := c.find(e.Guest)
	if g == nil || g.rec.Owner != c.self || g.rec.Epoch != e.Epoch {
		return
	}
	g.rec.Taking = false
}
