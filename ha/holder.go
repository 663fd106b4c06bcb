package ha

import "fmt"

// stepOwner advances the state machine for one guest that this node owns.
func (c *LeaseCore) stepOwner(g *guest) {
	if g.rec.Gone {
		c.reportSettled(g)
		return
	}
	if !g.rec.isCeded() {
		c.advanceArbiter(g)
		g.adjustLeaseLength(c)
	}
	c.updateGated(g)
	c.reportSettled(g)
	c.publishLease(g)
}

// onAck handles the peer's or the witness's reply to a heartbeat. It records the leases that the
// reply grants, and which revision of each guest's record the sender has stored.
func (c *LeaseCore) onAck(m Ack) {
	for i := range c.guests {
		if g := &c.guests[i]; g.rec.Handed && m.From == c.peer() && g.nodeRoles != nil && g.hold.switchoverSeq != 0 && m.Seq >= g.hold.switchoverSeq {
			g.rec.Handed = false
		}
	}
	for i := range m.Grants {
		grant := &m.Grants[i]
		if !grant.OK {
			c.learnRecord(grant.Record)
			continue
		}
		g := c.find(grant.Guest)
		if g == nil || g.rec.Owner != c.self || g.rec.Epoch != grant.Epoch {
			continue
		}
		if g.rec.Gone && m.From == c.peer() {
			g.hold.removalBoot, g.hold.removalSeq = m.FromBoot, m.Beat
		}
		var deadline Time
		if grant.Rev >= g.hold.leaseRev || c.mutant.has(mutantAnyLength) { // accept the lease only if its granter has stored the current lease length
			g.hold.leaseLength = c.timers.lease
			deadline = c.leaseDeadline(m.Seq, g.hold.leaseLength)
		}
		if g.rec.isCeded() { // the next standby would not wait for this lease
			deadline = 0
		}
		c.recordGrant(g, m.From, grant.Rev, deadline)
		c.repeatGated(g, &m, grant)
	}
	for _, r := range m.Records {
		c.learnRecord(r)
	}
}

func (c *LeaseCore) recordGrant(g *guest, from NodeID, rev uint64, deadline Time) {
	h := &g.hold
	switch from {
	case c.peer():
		h.peerDeadline = max(h.peerDeadline, deadline)
		h.peerRev = max(h.peerRev, rev)
	case c.leaseArbiter(g):
		if h.witnessID != from {
			h.witnessID, h.witnessDeadline, h.witnessRev = from, 0, 0
		}
		h.witnessDeadline = max(h.witnessDeadline, deadline)
		h.witnessRev = max(h.witnessRev, rev)
	default:
		return
	}
	h.confirmed = true
}

// leaseArbiter returns the tiebreaker (arbiter) whose leases count for the guest: the one that the
// guest currently depends on or, if there is none yet, the configured one.
func (c *LeaseCore) leaseArbiter(g *guest) NodeID {
	if g.rec.Bound != "" {
		return g.rec.Bound
	}
	return c.desiredArbiter(g)
}

// isRevisionStored reports whether a failover is certain to see the current revision of the guest's
// record. A failover needs the votes of both the peer and the arbiter (tiebreaker), so it is enough
// that one of them has stored the revision.
func (c *LeaseCore) isRevisionStored(g *guest) bool {
	h := &g.hold
	if g.rec.Bound == "" && g.rec.Arbiter == "" {
		return true // the guest cannot fail over
	}
	if c.mutant.has(mutantKnownAnyRevision) && (h.peerRev > 0 || h.witnessID == g.rec.Bound && h.witnessRev > 0) {
		return true
	}
	return h.peerRev == g.rec.Rev || (h.witnessID == g.rec.Bound && h.witnessRev == g.rec.Rev) ||
		(g.rec.Bound == FencingTiebreakerID && h.peerOffRev == g.rec.Rev)
}

// isStoredEverywhere reports whether the peer and, if the guest has one, its tiebreaker have both
// stored the current revision of the guest's record.
func (c *LeaseCore) isStoredEverywhere(g *guest) bool {
	h := &g.hold
	return h.peerRev == g.rec.Rev && (g.rec.Bound == "" || (h.witnessID == g.rec.Bound && h.witnessRev == g.rec.Rev))
}

// reportSettled tells the caller which changes to the guest's record are now safely stored on the
// peer or the witness. It emits ReplicaMarkedOutdated or ReplicaMarkedInSync for a change of the replica's
// state, and RecordChangeReplicated for any change.
func (c *LeaseCore) reportSettled(g *guest) {
	stored := c.isRevisionStored(g)
	g.rec.Alone = g.rec.Bound == FencingTiebreakerID && g.rec.Outdated && (stored || g.rec.Alone)
	if g.hold.awaitDetach && g.rec.Outdated && !g.rec.isCeded() && (stored || g.rec.Alone || c.mutant.has(mutantDetachAtOnce)) {
		g.hold.awaitDetach = false
		c.emit(ReplicaMarkedOutdated{Guest: g.rec.Guest, Epoch: g.rec.Epoch, Request: g.hold.replicaRequest})
	}
	if g.hold.awaitAttach && !g.rec.Outdated && g.hold.peerRev == g.rec.Rev {
		g.hold.awaitAttach = false
		c.emit(ReplicaMarkedInSync{Guest: g.rec.Guest, Epoch: g.rec.Epoch, Request: g.hold.replicaRequest})
	}
	c.reportUngated(g, stored)
	if stored && g.hold.settledRev < g.rec.Rev {
		g.hold.settledRev = g.rec.Rev
		c.emit(RecordChangeReplicated{Guest: g.rec.Guest, Epoch: g.rec.Epoch, Rev: g.rec.Rev})
	}
}

// deadline returns the time until which the guest may run on this node, given the leases received
// so far. It returns Forever if no lease is needed, and 0 if the guest may not run.
func (c *LeaseCore) deadline(g *guest) Time {
	h := &g.hold
	if g.rec.Owner != c.self || g.rec.Gone {
		return 0
	}
	if c.needsNoLease(g) && !g.rec.isCeded() {
		if h.confirmed || c.peer() == "" || c.mutant.has(mutantNoColdStartWait) ||
			(!mayHaveFailedOver(c, g) && c.now-c.start > Time(c.timing.StartupPeerWait)) {
			return Forever
		}
		return 0
	}
	if c.leaseArbiter(g) == c.peer() { // the peer is the tiebreaker (ModePreferredNode) and would take over regardless of any lease from a witness
		return h.peerDeadline
	}
	return max(h.peerDeadline, h.witnessDeadline)
}

// mayHaveFailedOver reports whether the peer may have fenced this node and taken the guest over
// while this node was down.
func mayHaveFailedOver(c *LeaseCore, g *guest) bool {
	return g.rec.Bound == FencingTiebreakerID && !g.rec.Alone && !c.mutant.has(mutantFencedColdStart)
}

// inStartupGrace reports whether this node has just started and will run the guest without a lease
// as soon as the peer answers or LeaseTiming.StartupPeerWait has passed.
func inStartupGrace(c *LeaseCore, g *guest) bool {
	return c.needsNoLease(g) && !mayHaveFailedOver(c, g) && c.now-c.start <= Time(c.timing.StartupPeerWait)
}

// needsNoLease reports whether the guest runs without a lease, because the peer cannot take it over
// while this node is powered on.
func (c *LeaseCore) needsNoLease(g *guest) bool {
	return (g.rec.Bound == "" || g.rec.Bound == FencingTiebreakerID) && g.hold.arm == 0
}

// publishLease passes the guest's lease deadline to the caller whenever the deadline advances. It
// emits TakeOver for the first lease after this node became the owner, and RenewLease otherwise.
func (c *LeaseCore) publishLease(g *guest) {
	h, r := &g.hold, g.rec
	d := c.deadline(g)
	if d <= c.now {
		c.explain(g, WaitingForLease, func() string { return c.noLeaseReason(g) })
		return
	}
	if c.now <= h.quietUntil {
		return
	}
	switch {
	case r.Taking && !h.takeOverSent:
		h.takeOverSent, h.deadline = true, d
		c.emit(TakeOver{
			Guest: r.Guest, Epoch: r.Epoch, Deadline: d, Run: r.Run, Level: r.Level,
			Fast: h.fast, SourceInSync: !r.Outdated || h.awaitDetach, HasAllWrites: h.wasInSync,
		})
	case d > h.deadline || (h.arm != 0 && !h.armSent) || (d == Forever && c.now-h.renewedAt > Time(c.timing.Lease)/2):
		// The deadline Forever is sent again periodically, in case the guard missed it.
		h.deadline, h.renewedAt = d, c.now
		h.armSent = h.arm != 0
		c.emit(RenewLease{Guest: r.Guest, Epoch: r.Epoch, Deadline: d, Arm: h.arm})
	}
	if d == Forever {
		if c.fence.id != 0 && (c.writesStalled(g) || c.isClaimable(g)) {
			return // do not replace the note that tells the operator that the peer is being fenced
		}
		c.explain(g, Unleased, func() string {
			if r.Bound == FencingTiebreakerID {
				return fmt.Sprintf("runs without a lease: %s fences this node before it takes the guest over", c.peer())
			}
			return "runs without a lease: there is no automatic failover"
		})
		return
	}
	c.explain(g, Leased, func() string {
		if c.leaseArbiter(g) == c.peer() {
			return fmt.Sprintf("runs with leases from %s", c.peer())
		}
		return fmt.Sprintf("runs with leases from %s or %s", c.peer(), c.leaseArbiter(g))
	})
}

func (c *LeaseCore) noLeaseReason(g *guest) string {
	switch {
	case g.rec.Bound == FencingTiebreakerID && !g.rec.Alone:
		return fmt.Sprintf("this node just started: waiting for %s, which may have taken the guest over", c.peer())
	case c.leaseArbiter(g) == c.peer() && g.rec.Bound != "":
		return fmt.Sprintf("%s does not confirm the lease of epoch %d", c.peer(), g.rec.Epoch)
	case c.needsNoLease(g):
		return fmt.Sprintf("this node just started: waiting up to %v for %s to confirm that it did not promote the guest", c.timing.StartupPeerWait, c.peer())
	}
	return fmt.Sprintf("neither %s nor %s acknowledges the lease of epoch %d", c.peer(), c.leaseArbiter(g), g.rec.Epoch)
}

// onReplicaState marks the standby's replica outdated or in sync, as the replication engine
// reports.
func (c *LeaseCore) onReplicaState(e ReplicaState) {
	g := c.find(e.Guest)
	if g == nil || g.rec.Owner != c.self || g.rec.Epoch != e.Epoch || g.rec.Gone {
		return
	}
	g.hold.awaitAttach, g.hold.awaitDetach, g.hold.replicaRequest = e.InSync, !e.InSync, e.Request
	if g.hold.isUnattached = false; e.InSync {
		if g.rec.Outdated && !g.rec.isCeded() {
			g.rec.Outdated = false
			c.bumpRevision(g)
		}
		return
	}
	if !c.mutant.has(mutantGateNeverLapses) {
		g.hold.gateClosed = false
	}
	if !g.rec.Outdated {
		g.rec.Outdated, g.rec.Gated = true, false
		c.bumpRevision(g)
	}
}

// bumpRevision gives the changed record of a guest that this node owns a new revision number, and
// makes the current step send a heartbeat.
func (c *LeaseCore) bumpRevision(g *guest) {
	g.rec.Rev++
	c.sendNow = true
}

func (c *LeaseCore) onTakenOver(e TakeOverCompleted) {
	g := c.find(e.Guest)
	if g == nil || g.rec.Owner != c.self || g.rec.Epoch != e.Epoch {
		return
	}
	g.rec.Taking = false
}
