package ha

import "fmt"

// This file implements the tiebreakers that need no third machine: a fencing device that confirms
// that the peer is powered off (ModeFence), and a preferred node chosen in advance (ModeBias). See
// "Fencing" and "Bias" in ha/DESIGN.md.

// fenceState tracks the fence operations against the peer.
type shot struct {
	id    uint64 // outstanding operation, or 0
	heard bool   // the peer sent a heartbeat since the operation began, so it may be back
	last  uint64 // highest ID used
	again Time   // earliest retry after a failure
	off   Time   // when the peer was last confirmed off
}

// witnesslessBlocker returns what prevents a failover in ModeFence or ModeBias. After startup, this
// node and its peer must first have seen each other: while this node was down, the peer may have
// continued without it, or an operator may have moved the guest.
func (c *Core) aloneObstacle(g *guest) (Verdict, func() string) {
	if (!c.knows || c.contact(g.rec.Owner).boot == 0) && !c.mutant.has(mutantUnheardOwner) {
		return OwnerUnheard, func() string {
			return fmt.Sprintf("%s has been silent since this node started; it may have continued without this node", g.rec.Owner)
		}
	}
	if g.cand.shooting || c.cluster.Mode != ModeFence {
		return "", nil
	}
	if wait := c.pace.patience + c.fenceDelay(); c.now-c.peerBeat <= wait {
		return FenceDelayed, func() string {
			return fmt.Sprintf("%s may switch this node off first; waiting until it has been silent for %s", g.rec.Owner, age(wait, 0))
		}
	}
	if c.shot.id == 0 && c.now < c.shot.again || c.shot.id != 0 && c.shot.heard {
		return FenceFailed, func() string { return fmt.Sprintf("%s could not be switched off; trying again soon", g.rec.Owner) }
	}
	return "", nil
}

// takeOverByBias fails a guest over on this node's vote alone. That is safe because only this node
// grants the owner's leases, and the last lease has expired.
func (c *Core) takeByBias(g *guest) {
	former := g.rec.Owner
	c.become(g, g.rec.Epoch+1, "")
	g.hold.sure = true
	c.explain(g, TookOver, func() string {
		return fmt.Sprintf("took over from %s: its lease from this node has ended (mode bias)", former)
	})
}

// fenceOwner fences the guest's owner. Until the operation ends, this node acknowledges nothing for
// the guest, so that the record on which it based the decision cannot change.
func (c *Core) aim(g *guest) {
	c.shoot()
	g.cand.shooting = true
	c.explain(g, Fencing, func() string { return fmt.Sprintf("%s is silent; switching it off", g.rec.Owner) })
}

func (c *Core) shoot() {
	if c.shot.id != 0 {
		return
	}
	c.shot.last++
	c.shot.id, c.shot.heard = c.shot.last, false
	for i := range c.guests {
		if g := &c.guests[i]; g.rec.Owner == c.self {
			g.hold.shotRev = g.rec.Rev
		}
	}
	c.do(Fence{ID: c.shot.id, Node: c.peer()})
}

// fencePreemptively fences an unreachable peer before the peer fences this node. It does so if the
// peer could take over one of this node's guests, or if a guest's writes are blocked until the
// peer's replica can no longer be promoted.
func (c *Core) defend() {
	peer := c.peer()
	if c.cluster.Mode != ModeFence || peer == "" || c.now < c.shot.again || c.hears(peer) || c.now-max(c.contact(peer).at, c.since) <= c.pace.patience+c.fenceDelay() {
		return
	}
	for i := range c.guests {
		g := &c.guests[i]
		if !c.stalled(g) && !c.exposed(g) {
			continue
		}
		c.shoot()
		c.explain(g, Fencing, func() string {
			return fmt.Sprintf("%s is silent; switching it off so that this node can continue without it", peer)
		})
	}
}

// writesStalled reports whether the guest's writes are blocked until the peer either stores that
// its replica is outdated or is powered off.
func (c *Core) stalled(g *guest) bool {
	return g.rec.Owner == c.self && g.rec.Bound == FenceVote && g.hold.detach && g.rec.Outdated && !c.known(g)
}

// isClaimable reports whether the guest runs here and could be taken over by the peer, which is not
// known to be powered off.
func (c *Core) exposed(g *guest) bool {
	r := &g.rec
	return r.Owner == c.self && r.Bound == FenceVote && r.Run && !r.Gone && !r.Outdated && g.hold.sure &&
		c.shot.off <= c.contact(c.peer()).at
}

// fenceDelay returns how long this node waits beyond the window before it fences the peer. The node
// that owns protected guests fences first. If both do, the cluster's first node does.
func (c *Core) fenceDelay() Time {
	mine, theirs := false, false
	for i := range c.guests {
		r := &c.guests[i].rec
		if r.Run && !r.Gone && r.Level != LevelNone {
			mine = mine || r.Owner == c.self
			theirs = theirs || r.Owner == c.peer()
		}
	}
	if mine && (!theirs || c.self == c.cluster.Nodes[0]) {
		return 0
	}
	return Time(c.cluster.FenceDelay)
}

// onFenced handles the result of a fence operation.
func (c *Core) fenced(e Fenced) {
	if e.ID == 0 || e.ID != c.shot.id {
		return
	}
	c.shot.id = 0
	if c.mutant.has(mutantUnconfirmedShot) {
		e.OK = true
	}
	if e.OK {
		c.shot.off = c.now
	} else {
		c.shot.again = c.now + Time(c.timing.Grace)
	}
	c.alarm(AlarmFence, "", !e.OK, fmt.Sprintf("%s could not be switched off: %s", c.peer(), e.Err))
	for i := range c.guests {
		g := &c.guests[i]
		switch {
		case g.rec.Owner == c.self && e.OK:
			g.hold.offRev = max(g.hold.offRev, g.hold.shotRev)
		case g.rec.Owner != c.self && g.cand.shooting:
			c.shotEnded(g, e)
		}
	}
}

// finishFenceFailover decides whether to take over one guest of the fenced node. What was known
// about the owner when fencing began still holds, but the user's settings or the local replica may
// have changed.
func (c *Core) shotEnded(g *guest, e Fenced) {
	g.cand.shooting = false
	if !e.OK {
		c.explain(g, FenceFailed, func() string {
			return fmt.Sprintf("not taking over: %s could not be switched off: %s", g.rec.Owner, e.Err)
		})
		return
	}
	if verdict, reason := c.flagObstacle(g, FenceVote); verdict != "" {
		c.explain(g, verdict, func() string { return "not taking over: " + reason() })
		return
	}
	former := g.rec.Owner
	c.become(g, g.rec.Epoch+1, FenceVote)
	g.hold.sure, g.hold.offRev = true, g.rec.Rev
	c.explain(g, TookOver, func() string { return fmt.Sprintf("took over from %s: it was switched off", former) })
}
