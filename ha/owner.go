package ha

import (
	"cmp"
	"fmt"
)

// This file holds the transitions by which a node gains or loses ownership of a guest.

// applyHeartbeatChanges emits the actions for the guests that the heartbeat just received has
// removed or given a new owner.
func (c *LeaseCore) applyHeartbeatChanges() {
	for i := range c.guests {
		g := &c.guests[i]
		before := c.undo.findAt(i, g.rec.Guest)
		if before == nil || g.rec.Owner == c.self {
			continue
		}
		switch {
		case before.rec.Owner == c.self:
			c.yieldOwnership(g)
		case g.rec.Gone && !before.rec.Gone:
			c.finishPromote(g, CodeNotFound, "the guest was removed by its owner")
			g.cand = candidacy{}
			c.emit(GuestRemoved{Guest: g.rec.Guest})
		case g.rec.Epoch != before.rec.Epoch:
			c.finishPromote(g, CodeConflict, "the guest has a new owner now")
			g.cand = g.cand.reset()
		}
	}
}

// yieldOwnership gives up a guest because another node owns a higher epoch.
func (c *LeaseCore) yieldOwnership(g *guest) {
	isFalseAlarm := c.noteFalseAlarm(g)
	g.hold, g.cand = ownerState{since: c.now}, candidacy{}
	c.emit(GiveUpOwnership{Guest: g.rec.Guest, Epoch: g.rec.Epoch, Owner: g.rec.Owner})
	c.explain(g, VerdictOwnershipLost, func() string {
		text := fmt.Sprintf("%s is the owner now, at epoch %d", g.rec.Owner, g.rec.Epoch)
		if isFalseAlarm {
			text += "; this node was not down, so fast failover is paused for ten minutes"
		}
		return text
	})
}

// learnRecord adopts a guest's record received from the peer or the witness if its epoch is higher
// than the local one, which means that the guest has a new owner.
func (c *LeaseCore) learnRecord(r GuestRecord) {
	g := c.find(r.Guest)
	if g == nil || r.Gone || r.Epoch < g.rec.Epoch || (r.Epoch == g.rec.Epoch && !c.mutant.has(mutantLearnSameEpoch)) {
		return
	}
	if r.Owner == c.self {
		c.inheritOwnership(g, r)
		return
	}
	mine := g.rec.Owner == c.self
	g.adopt(r)
	if mine {
		c.yieldOwnership(g)
		return
	}
	c.finishPromote(g, CodeConflict, "the guest has a new owner now")
	g.cand = g.cand.reset()
}

// inheritOwnership makes this node the guest's owner because a record from the peer or the witness
// says that it is. That happens if the witness's grant of a failover was lost, or if the witness is
// the first to report a switchover. The guest runs only after the leases that this node granted to
// the former owner have expired; in a failover they already have.
func (c *LeaseCore) inheritOwnership(g *guest, r GuestRecord) {
	quietUntil := g.lastGranted + c.windowOf(&g.rec)
	if g.rec.Promised == r.Epoch || c.mutant.has(mutantNoQuietWait) {
		quietUntil = 0
	}
	arbiter := r.Arbiter
	if arbiter == c.self {
		arbiter = ""
	}
	c.becomeOwner(g, r.Epoch, arbiter)
	c.keepSourceInSync(g, r)
	g.hold.quietUntil = quietUntil
	if quietUntil > c.now {
		c.explain(g, WaitingForOldLeases, func() string {
			return fmt.Sprintf("this node is the owner at epoch %d; waiting for the former owner's leases to expire", r.Epoch)
		})
	}
}

// becomeOwner makes this node the guest's owner at the given epoch.
func (c *LeaseCore) becomeOwner(g *guest, epoch uint64, arbiter NodeID) {
	wasInSync := !g.rec.Outdated && !g.cand.force
	c.finishPromote(g, OK, fmt.Sprintf("took over at epoch %d", epoch))
	r := &g.rec
	fast := r.PromisedEarly && r.Promised == epoch
	r.Epoch, r.Rev = epoch, 1
	r.Owner, r.Standby = c.self, c.peer()
	r.Arbiter, r.Bound = arbiter, arbiter
	r.Outdated, r.Gated, r.Taking = true, false, true
	r.NextStandby, r.NextArbiter = "", ""
	r.Promised, r.PromisedEarly, r.Handed, r.Alone = 0, false, false, false
	g.hold, g.cand = ownerState{since: c.now, ungated: true, fast: fast, wasInSync: wasInSync}, candidacy{}
	c.sendNow = true
}

// keepSourceInSync follows becomeOwner. first is the epoch's record as another voter has stored it. If a switchover has left
// the source in sync there, the source can claim the guest, however this node came to own it.
func (c *LeaseCore) keepSourceInSync(g *guest, first GuestRecord) {
	g.rec.Outdated = first.Outdated || c.mutant.has(mutantSourceAssumedOutdated)
}

// acceptSwitchover makes this node the owner of a guest that the peer hands over, as in a
// migration. The peer has already stopped the guest, so this node need not wait for a lease to
// expire. isCurrent is set if the announcement is addressed to this run of the agent.
func (c *LeaseCore) acceptSwitchover(from NodeID, r GuestRecord, isCurrent bool) {
	g := c.find(r.Guest)
	if g == nil || r.Owner != c.self {
		return
	}
	// A source that is in sync may have fenced this node and taken the guest back since an older announcement.
	confirmed := r.Outdated || isCurrent
	facts := TakeoverFacts{Cause: CauseSwitchover, From: from, Stopped: !r.Run}
	if g.rec.Owner == c.self && g.rec.Standby == from && g.rec.Epoch == r.Epoch && g.hold.quietUntil > c.now {
		// This node learned of the switchover from the witness, and is waiting for the former
		// owner's leases to expire. The former owner now confirms that it has stopped the guest, so
		// the wait can end.
		g.hold.quietUntil, g.hold.confirmed = 0, g.hold.confirmed || confirmed
		c.sendNow = true
		c.explainTakeover(g, TookOver, facts, func() string { return fmt.Sprintf("%s confirms the switchover at epoch %d", from, r.Epoch) })
		return
	}
	if g.rec.Owner != from || g.rec.Epoch+1 != r.Epoch {
		return
	}
	run, level, arbiter := r.Run, r.Level, r.Arbiter
	if arbiter == c.self { // ModePreferredNode: this node is the preferred node, whose own guests need no tiebreaker
		arbiter = ""
	}
	c.becomeOwner(g, r.Epoch, arbiter)
	c.keepSourceInSync(g, r)
	g.rec.Run, g.rec.Level = run, level
	g.hold.confirmed, g.hold.fast = confirmed, false
	c.explainTakeover(g, TookOver, facts, func() string { return fmt.Sprintf("switched over from %s at epoch %d", from, r.Epoch) })
}

// switchOver transfers ownership of a guest to the peer.
func (c *LeaseCore) switchOver(e Switchover) {
	g := c.find(e.Guest)
	switch {
	case g == nil || g.rec.Gone:
		c.reply(e.ID, CodeNotFound, "no such guest")
	case g.rec.Owner != c.self:
		c.reply(e.ID, CodeNotOwner, fmt.Sprintf("the guest belongs to %s", g.rec.Owner))
	case g.rec.isCeded():
		c.reply(e.ID, CodeConflict, cededText)
	case g.rec.Taking:
		c.reply(e.ID, CodeConflict, "the guest is being taken over here")
	case c.peer() == "" || !c.isReachable(c.peer()):
		c.reply(e.ID, CodeUnreachable, fmt.Sprintf("%s is unreachable", cmp.Or(c.peer(), "the partner")))
	case g.rec.Outdated && !e.StateFullyMigrated:
		c.reply(e.ID, CodeOutdated, fmt.Sprintf("the replica on %s is not in sync", c.peer()))
	case g.rec.Arbiter != g.rec.Bound || g.hold.arm != 0:
		c.reply(e.ID, CodeConflict, "the witness is being changed; try again")
	case g.hold.peerRev == 0: // the peer ignores the switchover of a guest that it does not know, which would leave that without an owner
		c.reply(e.ID, CodeConflict, fmt.Sprintf("%s has not yet confirmed that it is the guest's partner; try again", c.peer()))
	default:
		r := &g.rec
		r.Epoch, r.Rev = r.Epoch+1, 0
		r.Owner, r.Standby = c.peer(), c.self
		r.Gated, r.Handed, r.Bound = false, true, ""
		r.Outdated = !e.KeepsCopy || r.Level == LevelNone
		if !r.Outdated && r.Arbiter == "" && c.cluster.arbiter(r.Owner) == c.self { // the preferred node's vote counts from the start
			r.Arbiter = c.self
		}
		g.hold, g.cand = ownerState{}, candidacy{}
		c.sendNow = true
		if c.mutant.has(mutantSwitchoverKeepsEpoch) {
			r.Epoch--
		}
		c.emit(GiveUpOwnership{Guest: r.Guest, Epoch: r.Epoch, Owner: r.Owner})
		c.explain(g, SwitchedOver, func() string { return fmt.Sprintf("switched over to %s at epoch %d", r.Owner, r.Epoch) })
		c.reply(e.ID, OK, "")
	}
}
