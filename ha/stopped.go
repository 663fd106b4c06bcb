package ha

import "fmt"

// A stopped guest never fails over by itself, so a host that only reboots keeps it. See "Stopped guests" in ha/DESIGN.md.

// takeOverStopped handles a TakeOverStopped request. stepStandby then treats the guest like one that should run, until
// the first obstacle ends the request.
func (c *LeaseCore) takeOverStopped(e TakeOverStopped) {
	g := c.find(e.Guest)
	switch {
	case g == nil || g.rec.Gone:
		c.reply(e.ID, CodeNotFound, "this node does not know the guest")
	case g.rec.Owner == c.self:
		c.reply(e.ID, OK, "")
	case g.rec.Owner != c.peer():
		c.reply(e.ID, CodeUnsafe, fmt.Sprintf("%s is not this node's partner", g.rec.Owner))
	case g.rec.Run:
		c.reply(e.ID, CodeUnsafe, "the guest is meant to run, so only a failover moves it")
	case g.rec.Promised != 0 || g.cand.force || g.cand.onDemand:
		c.reply(e.ID, CodeConflict, "a failover is already in progress")
	case e.Epoch != g.rec.Epoch:
		c.reply(e.ID, CodeOutdated, "the replica here is not complete")
	default:
		g.cand.onDemand, g.cand.promoteID = true, e.ID
		g.cand.firstAskSeq, g.cand.promoteDeadline = 0, c.now+2*Time(c.timing.Lease)
	}
}

// queryStopped sends a pre-vote whose answer starts nothing, because no candidacy waits for it.
func (c *LeaseCore) queryStopped(e QueryStopped) {
	c.reply(e.ID, OK, "")
	g := c.find(e.Guest)
	witness := c.cluster.witness()
	if g == nil || witness == "" || g.rec.Gone || g.rec.Run || g.rec.Owner != c.peer() {
		return
	}
	if g.cand.hasRequest() || g.cand.firstAskSeq != 0 || g.rec.Promised != 0 {
		return
	}

	c.emit(Send{To: witness, Message: FailoverPreVote{
		From: c.self, Boot: c.boot, Seq: c.nextSeq(), Guest: g.rec.Guest, Epoch: g.rec.Epoch + 1, Record: g.rec.shared(), Stopped: true,
	}})
}

// isOutdatedAtWitness reports whether the owner of a stopped guest has outdated the replica in a version that this node has missed.
func (g *guest) isOutdatedAtWitness() bool {
	seen := g.witnessRecord
	return !g.rec.Run && seen.outdated && seen.epoch == g.rec.Epoch && seen.rev > g.rec.Rev
}

// refusalCode returns the code with which a verdict ends the pending request for a guest. A TakeOverStopped request gets
// CodeConflict if it is worth repeating.
func (c *LeaseCore) refusalCode(g *guest, verdict LeaseVerdict) ReplyCode {
	if !g.cand.onDemand {
		return CodeUnsafe
	}
	switch verdict {
	case LeaseAlive, VerdictVoterJustRestarted, FenceDelayed, StaleClaim, NoWitness:
		return CodeConflict
	case ReplicaOutdated:
		return CodeOutdated
	}
	return CodeUnsafe
}
