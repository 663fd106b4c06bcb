package ha

import (
	"cmp"
	"fmt"
	"time"
)

// promote handles an operator's Promote request. If the witness is reachable, it still verifies
// that the owner's leases have expired. Otherwise safety rests only on the operator's confirmation
// that the peer is off.
func (c *LeaseCore) promote(e Promote) {
	g := c.find(e.Guest)
	refuse := func(code ReplyCode, format string, args ...any) {
		c.reply(e.ID, code, "not promoting: "+fmt.Sprintf(format, args...))
	}
	if g == nil || g.rec.Gone {
		refuse(CodeNotFound, "this node does not know the guest")
		return
	}
	witnessID := c.cluster.witness()
	witnessUp := witnessID != "" && c.isReachable(witnessID)
	switch {
	case g.rec.Owner == c.self && c.deadline(g) > c.now && !c.writesStalled(g):
		refuse(CodeConflict, "the guest already belongs to this node and may run")
	case !e.ConfirmPeerOff:
		refuse(CodeUnsafe, "the guest could run twice unless %s is off: power that node off, then confirm it", c.peer())
	case c.peer() != "" && c.isReachable(c.peer()):
		refuse(CodeUnsafe, "%s is alive, last seen %s ago", c.peer(), formatAge(c.now, c.contact(c.peer()).lastSeen))
	case c.now-c.start <= c.timers.failureTimeout:
		refuse(CodeUnsafe, "this node just started; try again in %v", time.Duration(c.timers.failureTimeout-(c.now-c.start)))
	case g.rec.Owner == c.self && witnessUp:
		refuse(CodeUnsafe, "the witness, %s, answers, but does not confirm the lease", witnessID)
	case g.rec.Owner == c.self:
		c.forceUnleased(g, e)
	case (g.rec.Outdated || !g.cand.ready) && !e.AcceptOutdated:
		refuse(CodeOutdated, "the replica here lacks acknowledged writes or is not complete")
	case witnessUp && g.rec.Promised == 0:
		c.finishPromote(g, CodeConflict, "a later promote request has replaced this one")
		g.cand.force, g.cand.promoteID, g.cand.acceptOutdated = true, e.ID, e.AcceptOutdated
		g.cand.firstAskSeq, g.cand.promoteDeadline = 0, c.now+2*Time(c.timing.Lease)
	case witnessUp:
		refuse(CodeConflict, "a failover is already in progress")
	default:
		c.forcePromote(g, e)
	}
}

// forcePromote takes the guest over on the operator's confirmation alone.
func (c *LeaseCore) forcePromote(g *guest, e Promote) {
	former := g.rec.Owner
	lastSeen := formatAge(c.now, c.contact(former).lastSeen)
	arbiter := NodeID("")
	if c.cluster.Mode == ModeFence {
		arbiter = FencingTiebreakerID
	}
	epoch := g.rec.Epoch + 1
	if c.mutant.has(mutantPromoteKeepsEpoch) {
		epoch--
	}
	c.becomeOwner(g, epoch, arbiter)
	g.hold.confirmed, g.hold.peerOffRev, g.hold.wasInSync = true, g.rec.Rev, false
	c.explainTakeover(g, Promoted, TakeoverFacts{Cause: CauseManual, From: former, Stopped: !g.rec.Run}, func() string {
		return fmt.Sprintf("an operator confirmed that %s is off: promoted at epoch %d", former, g.rec.Epoch)
	})
	c.reply(e.ID, OK, fmt.Sprintf("promoted at epoch %d; what %s wrote after it was last seen, %s ago, is missing here", g.rec.Epoch, former, lastSeen))
}

// forceUnleased lets a guest that this node owns run without a lease, although neither the peer nor
// the witness can be reached. The operator has confirmed that the peer is off.
func (c *LeaseCore) forceUnleased(g *guest, e Promote) {
	g.hold.confirmed = true
	if g.rec.Bound == FencingTiebreakerID {
		g.hold.peerOffRev, c.fence.offAt = g.rec.Rev, c.now
	} else {
		g.rec.Bound, g.rec.Arbiter = "", ""
		g.hold.arm, g.hold.armFor, g.hold.armSent = 0, "", false
		c.bumpRevision(g)
	}
	c.explainTakeover(g, Promoted, TakeoverFacts{Cause: CauseUnleased}, func() string {
		return fmt.Sprintf("an operator confirmed that %s is off: runs without a lease", cmp.Or(c.peer(), "the partner"))
	})
	c.reply(e.ID, OK, "runs without a lease")
}

func (c *LeaseCore) addGuest(e AddGuest) {
	known := c.find(e.Record.Guest)
	switch {
	case e.Record.Guest == "":
		c.reply(e.ID, CodeInvalid, "a guest needs an id")
		return
	case known != nil && !c.supersedes(e, known.rec):
		c.reply(e.ID, CodeConflict, "the guest exists already")
		return
	}
	g := c.add(e.Record.Guest)
	if known != nil {
		c.finishPromote(g, CodeConflict, "the guest has a new owner now")
		g.hold, g.cand = ownerState{}, candidacy{}
	}
	level := e.Record.Level
	if level == "" {
		level = LevelNone
	}
	g.rec = GuestRecord{
		Guest: e.Record.Guest, Epoch: max(1, e.Record.Epoch), Rev: 1, Owner: c.self, Standby: c.peer(),
		Run: e.Record.Run, Level: level, Outdated: true, Lease: c.cluster.Lease,
	}
	g.rec.Arbiter = c.desiredArbiter(g) // a new guest starts with a lease, so it can have its tiebreaker at once
	g.rec.Bound = g.rec.Arbiter
	g.hold.since, g.hold.ungated = c.now, true
	if g.rec.Epoch == 1 || e.PeerIsRemoved { // no other node can have run the guest
		g.hold.confirmed, g.hold.peerOffRev = true, g.rec.Rev
	}
	c.sendNow = true
	c.reply(e.ID, OK, "")
}

// supersedes reports whether a new guest may take the place of a known record. A claim that the witness may have granted must
// run its course.
func (c *LeaseCore) supersedes(e AddGuest, known GuestRecord) bool {
	isAbandoned := known.Gone || (known.Owner != c.self && known.Promised == 0)
	return e.PeerIsRemoved && isAbandoned && e.Record.Epoch > known.Epoch
}

// ownedGuest returns a guest that this node owns. Otherwise it refuses the request and returns nil.
func (c *LeaseCore) ownedGuest(id uint64, guest GuestID) *guest {
	g := c.find(guest)
	switch {
	case g == nil || g.rec.Gone:
		c.reply(id, CodeNotFound, "no such guest")
	case g.rec.Owner != c.self:
		c.reply(id, CodeNotOwner, fmt.Sprintf("the guest belongs to %s", g.rec.Owner))
	case g.rec.isCeded():
		c.reply(id, CodeConflict, cededText)
	default:
		return g
	}
	return nil
}

func (c *LeaseCore) setRun(e SetRun) {
	if g := c.ownedGuest(e.ID, e.Guest); g != nil {
		if g.rec.Run != e.Run {
			g.rec.Run = e.Run
			c.bumpRevision(g)
			if !e.Run {
				g.hold.stopRev = g.rec.Rev
			}
		}
		c.reply(e.ID, OK, "")
	}
}

func (c *LeaseCore) setLevel(e SetLevel) {
	g := c.ownedGuest(e.ID, e.Guest)
	if g == nil {
		return
	}
	switch e.Level {
	case LevelNone, LevelRestart, LevelResume, LevelFT:
	default:
		c.reply(e.ID, CodeInvalid, fmt.Sprintf("unknown protection level %q", e.Level))
		return
	}
	if g.rec.Level != e.Level {
		g.rec.Level, g.rec.Gated, g.hold.gateClosed = e.Level, false, false
		c.bumpRevision(g)
	}
	c.reply(e.ID, OK, "")
}

// removeGuest marks the guest's record as removed. purgeTombstones deletes the record once the peer
// and the witness have stored that mark.
func (c *LeaseCore) removeGuest(e RemoveGuest) {
	g := c.ownedGuest(e.ID, e.Guest)
	if g == nil {
		return
	}
	g.rec.Gone, g.rec.Run, g.rec.Taking, g.rec.Gated = true, false, false, false
	c.bumpRevision(g)
	c.reply(e.ID, OK, "")
}

func (c *LeaseCore) purgeTombstones() {
	for i := len(c.guests) - 1; i >= 0; i-- {
		g := &c.guests[i]
		r, h := g.rec, &g.hold
		if !r.Gone || r.Owner != c.self {
			continue
		}
		witness := c.leaseArbiter(g)
		if witness == FencingTiebreakerID || c.cluster.has(witness) {
			witness = ""
		}
		peerStored := c.peer() == "" || h.peerRev == r.Rev
		if c.mutant.has(mutantPurgeEarly) || peerStored && (witness == "" || (h.witnessID == witness && h.witnessRev == r.Rev)) {
			c.clearAlarms(r.Guest)
			// Heartbeats that the peer sent before it knew of the removal may still be in flight.
			// Reject them, or they would bring the guest back as the peer's.
			c.acceptSeq(c.peer(), h.removalBoot, h.removalSeq)
			c.remove(r.Guest)
		}
	}
}
