package ha

import "fmt"

// stepStandby advances the failover state machine for one guest that the peer owns.
func (c *LeaseCore) stepStandby(g *guest) {
	if g.rec.Gone || g.rec.Owner != c.peer() {
		return
	}
	if g.rec.Promised != 0 {
		c.retryClaim(g)
		return
	}
	verdict, reason := c.failoverBlocker(g)
	if verdict != "" {
		c.explain(g, verdict, func() string { return "not taking over: " + reason() })
		c.finishPromote(g, c.refusalCode(g, verdict), "")
		g.cand = g.cand.reset()
		return
	}
	switch c.cluster.arbiter(g.rec.Owner) {
	case FencingTiebreakerID:
		c.fenceOwner(g)
		return
	case c.self:
		c.takeOverByBias(g)
		return
	}
	c.askWitness(g)
}

// askWitness asks the witness whether it would let this node take the guest over. It sends at most
// one FailoverPreVote per heartbeat interval.
func (c *LeaseCore) askWitness(g *guest) {
	if g.cand.hasRequest() && c.now > g.cand.promoteDeadline {
		c.finishPromote(g, CodeUnreachable, fmt.Sprintf("the witness, %s, did not answer", c.cluster.witness()))
		g.cand = g.cand.reset()
		return
	}
	fast := c.isEarly(g)
	if fast != g.cand.askedFast {
		g.cand.firstAskSeq, g.cand.askedFast = 0, fast
	}
	if g.cand.firstAskSeq != 0 && c.now-g.cand.askedAt < Time(c.timing.Heartbeat) {
		return
	}
	seq := c.nextSeq()
	if g.cand.firstAskSeq == 0 {
		g.cand.firstAskSeq = seq
		c.explain(g, VerdictAskingWitness, func() string {
			if fast {
				return fmt.Sprintf("the kernel of %s does not answer; asking %s for epoch %d in a fast failover",
					g.rec.Owner, c.cluster.witness(), g.rec.Epoch+1)
			}
			return fmt.Sprintf("the lease of %s has expired; asking %s for epoch %d", g.rec.Owner, c.cluster.witness(), g.rec.Epoch+1)
		})
	}
	g.cand.askedAt = c.now
	c.emit(Send{To: c.cluster.witness(), Message: FailoverPreVote{
		From: c.self, Boot: c.boot, Seq: seq, Guest: g.rec.Guest, Epoch: g.rec.Epoch + 1, Force: g.cand.force, Fast: fast,
		Record:  g.rec.shared(),
		Stopped: !g.rec.Run,
	}})
}

func blockedBy(verdict LeaseVerdict, text string) (LeaseVerdict, func() string) {
	return verdict, func() string { return text }
}

// failoverBlocker returns what prevents this standby from taking the guest over, or "" if nothing
// does. Lasting causes are checked before transient ones, so that the verdict names what needs
// repair.
func (c *LeaseCore) failoverBlocker(g *guest) (LeaseVerdict, func() string) {
	r, arbiter := &g.rec, c.cluster.arbiter(g.rec.Owner)
	if arbiter == "" && c.cluster.Mode == ModePreferredNode {
		return NoTiebreaker, func() string {
			return fmt.Sprintf("only %s takes guests over automatically; you can promote the guest by hand", c.cluster.Bias)
		}
	}
	if arbiter == "" {
		return blockedBy(NoTiebreaker, "there is no witness; you can promote the guest by hand")
	}
	if !g.cand.force {
		if verdict, reason := c.recordBlocker(g, arbiter); verdict != "" {
			return verdict, reason
		}
	}
	if verdict, reason := c.ownerBlocker(g); verdict != "" {
		return verdict, reason
	}
	if arbiter == FencingTiebreakerID || arbiter == c.self {
		return c.witnesslessBlocker(g)
	}
	if !c.isReachable(arbiter) {
		return NoWitness, func() string { return fmt.Sprintf("%s is unreachable, and so is the witness, %s", r.Owner, arbiter) }
	}
	if k := c.contact(arbiter); !g.cand.force && g.rec.Promised == 0 && c.now-k.reachableSince < 2*Time(c.timing.Heartbeat) {
		// The witness has only just become reachable, so a network outage may be ending. The owner
		// will then probably return too, with the guest's memory intact, whereas a failover would
		// roll the guest back.
		return NoWitness, func() string {
			return fmt.Sprintf("the witness, %s, is reachable again; waiting briefly for %s to return too", arbiter, r.Owner)
		}
	}
	return "", nil
}

// liveOwnerBlocker returns why the owner may still run the guest, as far as this standby knows, or "".
func (c *LeaseCore) liveOwnerBlocker(g *guest) (LeaseVerdict, func() string) {
	if verdict, reason := c.leaseBlocker(g); verdict != "" {
		return verdict, reason
	}
	if c.peerWithholds && g.lastGranted < c.peerBeatAt && c.cluster.Mode == ModeWitness {
		return "", nil
	}
	// Any recent message proves that the owner is alive, even if its heartbeats are being lost.
	owner := g.rec.Owner
	if at := c.contact(owner).lastSeen; c.isReachable(owner) && (c.now-c.peerBeatAt <= c.timers.failureTimeout || c.now-at <= 2*Time(c.timing.Heartbeat)) {
		return LeaseAlive, func() string { return fmt.Sprintf("%s was last seen %s ago", owner, formatAge(c.now, at)) }
	}
	return "", nil
}

// recordBlocker returns why the guest's stored record or the local replica rules out a failover,
// for example because the replica is outdated. It returns "" if neither does. A manual promotion
// skips these checks.
func (c *LeaseCore) recordBlocker(g *guest, arbiter NodeID) (LeaseVerdict, func() string) {
	r := &g.rec
	switch {
	case !r.Run && !g.cand.onDemand:
		return blockedBy(Stopped, "the user wants it stopped")
	case r.Level == LevelNone || r.Level == "":
		return blockedBy(Unprotected, "its protection level is none")
	case r.isCeded():
		return NotStandby, func() string { return fmt.Sprintf("its replica has moved to %s", r.NextStandby) }
	case r.Standby != c.self:
		return blockedBy(NotStandby, "this node does not hold its replica")
	case r.Arbiter != arbiter:
		return VerdictOwnerLacksTiebreaker, func() string {
			if arbiter == FencingTiebreakerID {
				return fmt.Sprintf("%s has not agreed yet that the guest may be taken over after fencing", r.Owner)
			}
			return fmt.Sprintf("%s does not run it with leases from %s", r.Owner, arbiter)
		}
	case c.isOutdated(r):
		return blockedBy(ReplicaOutdated, "the replica here lacks acknowledged writes")
	case g.cand.onDemand: // the request has vouched for the disks, and no checkpoint is needed
	case !g.cand.ready:
		return blockedBy(ReplicaNotReady, "the replica here is not complete")
	case g.cand.epoch != r.Epoch:
		return ReplicaNotReady, func() string {
			return fmt.Sprintf("the replica here is from epoch %d, but the guest is at epoch %d", g.cand.epoch, r.Epoch)
		}
	}
	return "", nil
}

func (c *LeaseCore) onCandidateState(e StandbyReplicaReport) {
	g := c.find(e.Guest)
	if g == nil || g.rec.Owner == c.self {
		return
	}
	g.cand.ready, g.cand.epoch, g.cand.sequence = e.Ready, e.Epoch, e.Sequence
}

// onAskReply handles the witness's answer to the question whether it would allow a failover (FailoverPreVote).
// If it would, this node durably stops renewing the owner's lease and then asks the witness for
// ownership (OwnershipClaim).
func (c *LeaseCore) onAskReply(m FailoverPreVoteReply) {
	g := c.find(m.Guest)
	if g == nil || m.From != c.cluster.witness() {
		return
	}
	if m.Record.newerThan(g.rec) && m.Record.Epoch > g.rec.Epoch {
		c.learnRecord(m.Record)
		return
	}
	g.witnessRecord = recordSummary{m.Record.Epoch, m.Record.Rev, m.Record.Outdated}
	current := g.rec.Owner != c.self && g.rec.Promised == 0 && m.Epoch == g.rec.Epoch+1 &&
		g.cand.firstAskSeq != 0 && m.Seq >= g.cand.firstAskSeq
	if !current {
		return
	}
	if m.Record.isCeded() && m.Record.newerThan(g.rec) { // only this node can pass that on to the next standby
		if g.adopt(m.Record); g.cand.force { // the request was accepted without knowing that the next standby may take over
			c.finishPromote(g, CodeUnsafe, fmt.Sprintf("not promoting: the guest's replica has moved to %s; promote it there", g.rec.NextStandby))
			g.cand = g.cand.reset()
			return
		}
	}
	if verdict, _ := c.failoverBlocker(g); verdict != "" {
		return // stepStandby reports the blocker at the end of this step
	}
	if g.cand.force && m.Record.Epoch < g.rec.Epoch && !m.Record.Gone {
		// This witness has granted no lease in the guest's epoch, so it says no more than an unreachable one.
		g.cand.force = false
		c.forcePromote(g, Promote{ID: g.cand.promoteID})
		return
	}
	if c.isEarly(g) && !m.Fast {
		return // the witness has answered another question
	}
	if !m.Would {
		c.explainRefusal(g, m)
		c.finishPromote(g, c.refusalCode(g, m.Verdict), fmt.Sprintf("the witness does not agree to a failover: %s", m.Reason))
		return
	}
	if g.cand.force && !g.cand.acceptOutdated && m.Record.Outdated && !g.rec.newerThan(m.Record) {
		c.finishPromote(g, CodeOutdated, fmt.Sprintf("not promoting: %s knows that the replica here lacks acknowledged writes", m.From))
		g.cand = g.cand.reset()
		return
	}
	if c.mutant.has(mutantAskIsEnough) {
		c.becomeOwner(g, m.Epoch, m.From)
		return
	}
	g.rec.Promised, g.rec.PromisedEarly = m.Epoch, m.Fast
	if c.mutant.has(mutantNoPromise) {
		g.rec.Promised = 0
	}
	c.startClaim(g, m.FromBoot)
}

// explainRefusal reports why the witness would refuse a failover, and whether waiting can change that.
func (c *LeaseCore) explainRefusal(g *guest, m FailoverPreVoteReply) {
	verdict, reason := WitnessRefuses, m.Reason
	switch m.Verdict {
	case ReplicaOutdated, Removed, NotStandby:
		verdict = m.Verdict
	case Stopped, Unprotected, VerdictOwnerLacksTiebreaker, UnknownGuest, WrongOwner, WrongEpoch:
		verdict = WitnessDisagrees
	}

	isLasting := verdict != WitnessRefuses
	if isLasting && g.rec.newerThan(m.Record) {
		verdict, reason = WitnessDisagrees, "it has missed the guest's latest changes, and needs an upgrade to learn them from this node"
	}

	if g.cand.refusal != "" && g.cand.refusal != m.Verdict { // the former reason may say to wait
		g.lastVerdict = ""
	}
	g.cand.refusal, g.cand.isRefusedForGood = m.Verdict, isLasting
	c.explain(g, verdict, func() string { return fmt.Sprintf("%s does not agree to a failover: %s", m.From, reason) })
}

// startClaim sends the witness a new request (OwnershipClaim) to make this node the guest's owner. Before
// the request is sent, the step stores GuestRecord.Promised, which stops this node from renewing
// the current owner's lease.
func (c *LeaseCore) startClaim(g *guest, witnessBoot uint64) {
	c.lastClaimID++
	g.cand.claimID, g.cand.witnessBoot = c.lastClaimID, witnessBoot
	c.sendClaim(g)
	c.explain(g, VerdictClaimingOwnership, func() string {
		return fmt.Sprintf("claimed epoch %d at %s; until it answers, this node renews no lease of %s", g.rec.Epoch+1, g.rec.Arbiter, g.rec.Owner)
	})
}

func (c *LeaseCore) sendClaim(g *guest) {
	g.cand.claimSentAt = c.now
	c.emit(Send{To: c.claimWitness(g), Message: OwnershipClaim{
		From: c.self, Boot: c.boot, Seq: c.nextSeq(), ID: g.cand.claimID, To: g.cand.witnessBoot,
		Guest: g.rec.Guest, Prior: g.rec.Epoch, Epoch: g.rec.Epoch + 1, Force: g.cand.force, Fast: g.rec.PromisedEarly,
		Stopped: !g.rec.Run,
	}})
}

// claimWitness returns the witness that this node must ask for ownership of the guest: the witness
// named in the guest's record, or else the cluster's configured witness. The record names none if
// an operator promotes a guest that ran without a lease.
func (c *LeaseCore) claimWitness(g *guest) NodeID {
	if a := g.rec.Arbiter; a != "" && a != FencingTiebreakerID && !c.cluster.has(a) {
		return a
	}
	return c.cluster.witness()
}

// retryClaim resends an unanswered request for ownership (OwnershipClaim) to the witness. If this agent has
// restarted since the request, retryClaim sends a request with a new ID, whose answer then counts
// for the earlier requests too.
func (c *LeaseCore) retryClaim(g *guest) {
	witness := c.claimWitness(g)
	if !c.isReachable(witness) && c.now-c.start > c.timers.failureTimeout {
		c.explain(g, NoWitness, func() string {
			return fmt.Sprintf("a failover has begun, but the witness, %s, is unreachable", witness)
		})
	}

	w := c.contact(witness)
	switch {
	case w.boot == 0:
	case g.cand.claimID == 0:
		c.startClaim(g, w.boot)
	case c.now-g.cand.claimSentAt >= Time(c.timing.Heartbeat):
		c.sendClaim(g)
	}
}

func (c *LeaseCore) onClaimReply(m OwnershipClaimReply) {
	g := c.find(m.Guest)
	if g == nil {
		return
	}
	if g.rec.Owner == c.self || g.cand.claimID == 0 || m.ID != g.cand.claimID || m.Epoch != g.rec.Epoch+1 {
		c.learnRecord(m.Record)
		return
	}
	if m.OK {
		c.onClaimGranted(g, m)
		return
	}
	g.rec.Promised, g.rec.PromisedEarly = 0, false
	c.finishPromote(g, c.refusalCode(g, m.Verdict), fmt.Sprintf("the witness refused: %s", m.Reason))
	g.cand = g.cand.reset()
	c.explain(g, VerdictClaimRefused, func() string { return fmt.Sprintf("%s refused the failover: %s", m.From, m.Reason) })
	c.learnRecord(m.Record)
}

func (c *LeaseCore) onClaimGranted(g *guest, m OwnershipClaimReply) {
	facts := c.takeoverFacts(g)
	length := min(c.timers.lease, c.leaseOrDefault(g.rec.Lease), c.leaseOrDefault(m.Record.Lease))
	c.becomeOwner(g, m.Epoch, m.From)
	c.keepSourceInSync(g, m.Record)
	g.hold.witnessID, g.hold.witnessDeadline, g.hold.leaseLength = m.From, c.leaseDeadline(m.Seq, length), length
	c.tookOver(g, facts, fmt.Sprintf("%s granted epoch %d", m.From, m.Epoch))
}

// finishPromote answers the operator's pending Promote or TakeOverStopped request, if there is one. If
// text is empty, the reply states what currently prevents a failover.
func (c *LeaseCore) finishPromote(g *guest, code ReplyCode, text string) {
	if !g.cand.hasRequest() {
		return
	}
	if text == "" {
		if verdict, reason := c.failoverBlocker(g); verdict != "" {
			text = reason()
		}
	}
	c.reply(g.cand.promoteID, code, text)
	g.cand.force, g.cand.onDemand, g.cand.promoteID = false, false, 0
}
