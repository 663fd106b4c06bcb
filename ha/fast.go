package ha

import (
	"fmt"
	"time"
)

// A fast failover does not wait for the owner's lease, because the old copy can no longer be heard. Its
// safety rests on GuestRecord.Gated alone. The durations here only trade speed against false alarms.
// See "Fast failover" in ha/DESIGN.md.

// The durations of a fast failover.
const (
	// KernelProbeInterval is how often the agent probes the peer's kernel, and repeats PeerKernelSilent.
	KernelProbeInterval = 20 * time.Millisecond
	// KernelSilenceReport is the silence from which on the agent sends PeerKernelSilent.
	KernelSilenceReport = 40 * time.Millisecond
	// FastFailoverSilence is the silence from which on the standby takes a gated guest over.
	FastFailoverSilence = 100 * time.Millisecond
	// FastFailoverPause is how long a pair makes no fast failover after a false alarm.
	FastFailoverPause = 10 * time.Minute

	// witnessSilence is shorter than the standby's wait, so that jitter does not get the first request refused.
	witnessSilence = FastFailoverSilence - KernelProbeInterval
)

// onOutputGated records what the owner's agent says about the guest's gate.
func (c *LeaseCore) onOutputGated(e OutputGated) {
	g := c.find(e.Guest)
	if g == nil || g.rec.Owner != c.self || g.rec.Epoch != e.Epoch {
		return
	}
	h := &g.hold
	h.gateClosed = e.Gated && !g.rec.Outdated && g.rec.Level == LevelFT
	h.awaitOpen, h.openRequest = !e.Gated, e.Request
}

// updateGated keeps Gated set in the record of an owned guest for as long as a fast failover may happen.
func (c *LeaseCore) updateGated(g *guest) {
	r, h := &g.rec, &g.hold
	gated := h.gateClosed && !r.Outdated && r.Arbiter != "" && r.Arbiter != FencingTiebreakerID && !c.isFastFailoverPaused()
	if gated != r.Gated {
		r.Gated, h.ungated = gated, false
		c.bumpRevision(g)
	}
}

// reportUngated lets the gate open once no fast failover can succeed. stored is the result of isRevisionStored.
func (c *LeaseCore) reportUngated(g *guest, stored bool) {
	h := &g.hold
	h.ungated = !g.rec.Gated && (h.ungated || stored || g.rec.Bound == FencingTiebreakerID)
	hasLease := c.deadline(g) > c.now // otherwise an ordinary failover may have rolled back what the gate holds
	if h.awaitOpen && ((h.ungated && hasLease) || c.mutant.has(mutantOpenAtOnce)) {
		h.awaitOpen = false
		c.emit(OutputMayOpen{Guest: g.rec.Guest, Epoch: g.rec.Epoch, Request: h.openRequest})
	}
}

// repeatGated announces Gated under a new revision if a granter has the current one without it, as after its restart.
func (c *LeaseCore) repeatGated(g *guest, ack *Ack, grant *LeaseRenewalResult) {
	if g.rec.Gated && grant.Rev == g.rec.Rev && ack.FastFailover && !grant.Gated {
		c.bumpRevision(g)
	}
}

// onKernelSilent handles a report of the prober, and sends a heartbeat at once. It draws an answer if only the probes are
// lost, which keeps a standby from taking over, and the owner of any ft guest from giving its replica up. The heartbeat
// for an owned, gated guest also shows the witness that only the link is cut.
func (c *LeaseCore) onKernelSilent(e PeerKernelSilent) {
	c.silentUntil = 0
	if e.For >= FastFailoverSilence {
		c.silentUntil = c.now + Time(FastFailoverSilence)
	}
	if e.For == 0 || c.now-c.heartbeatAt < Time(KernelProbeInterval)/2 { // the witness limits the rate of messages
		return
	}
	for i := range c.guests {
		switch r := &c.guests[i].rec; {
		case r.Gated && r.Owner == c.self:
			c.heartbeatAt, c.sendNow = c.now-c.timers.heartbeat, true
		case (r.Gated || r.Owner == c.self && r.Level == LevelFT) && !c.isPeerSilent():
			c.heartbeatAt = c.now - c.timers.heartbeat
		}
	}
}

// isPeerSilent reports whether neither the peer's kernel nor its agent has been heard for FastFailoverSilence.
func (c *LeaseCore) isPeerSilent() bool {
	return c.now < c.silentUntil && c.now-c.contact(c.peer()).lastSeen >= Time(FastFailoverSilence)
}

func (c *LeaseCore) isFastFailoverPaused() bool { return c.now < c.fastPausedUntil }

// noteFalseAlarm pauses fast failovers if this node learns that it has lost a guest while its lease is still
// valid. Waiting for the lease would have avoided that failover.
func (c *LeaseCore) noteFalseAlarm(g *guest) (isFalseAlarm bool) {
	if isFalseAlarm = g.rec.Level == LevelFT && g.hold.deadline > c.now && g.hold.deadline != Forever; isFalseAlarm {
		c.fastPausedUntil = c.now + Time(FastFailoverPause)
	}
	return isFalseAlarm
}

// fastFailoverObstacle returns why the guest would not fail over fast if its owner died now, or "" if it would.
// A standby does not know the witness's record.
func (c *LeaseCore) fastFailoverObstacle(g *guest) string {
	r, mine := &g.rec, g.rec.Owner == c.self
	hasWitness := !c.cluster.has(r.Arbiter)
	switch {
	case r.Level != LevelFT:
		return "the protection level is not ft"
	case r.Arbiter == "":
		return "the guest does not fail over automatically"
	case r.Arbiter == FencingTiebreakerID:
		return "the mode fence waits until the owner is powered off"
	case r.Outdated || !mine && !g.cand.ready:
		return "the replica is not in sync"
	case c.isFastFailoverPaused():
		return "fast failover is paused for ten minutes after a false alarm"
	case !r.Gated && !c.mutant.has(mutantStandbyIgnoresGated):
		return "the owner has not announced that all of the guest's output waits for checkpoints"
	case hasWitness && !c.isReachable(r.Arbiter):
		return "the witness is unreachable"
	case hasWitness && !c.contact(r.Arbiter).fastFailover:
		return "the witness runs a release without fast failover"
	case mine && !c.isReachable(r.Standby):
		return "the standby is unreachable"
	case mine && !c.contact(r.Standby).fastFailover:
		return "the standby pauses fast failover for ten minutes after a false alarm"
	case mine && (g.hold.peerRev != r.Rev || hasWitness && !c.isStoredEverywhere(g)):
		return "the standby or the witness has not stored the guest's current record yet"
	}
	return ""
}

// ownerBlocker is like liveOwnerBlocker, but lets a fast failover pass.
func (c *LeaseCore) ownerBlocker(g *guest) (LeaseVerdict, func() string) {
	verdict, reason := c.liveOwnerBlocker(g)
	if verdict == "" || g.cand.hasRequest() || g.rec.Level != LevelFT || !c.isPeerSilent() {
		return verdict, reason
	}
	obstacle := c.fastFailoverObstacle(g)
	if obstacle == "" {
		return "", nil
	}
	return NoFastFailover, func() string {
		return fmt.Sprintf("%s does not answer, but a failover must wait for its lease to expire: %s", g.rec.Owner, obstacle)
	}
}

// isEarly reports whether a failover that nothing blocks is a fast one.
func (c *LeaseCore) isEarly(g *guest) bool {
	verdict, _ := c.liveOwnerBlocker(g)
	return verdict != ""
}

// fastClaimBlocker takes the place of leaseBlocker when the witness is asked for a fast failover.
func (v *voter) fastClaimBlocker(g *guest) (LeaseVerdict, func() string) {
	switch r := &g.rec; {
	case v.now-g.lastGranted < Time(witnessSilence) && g.lastGranted != v.start:
		return LeaseAlive, func() string { return fmt.Sprintf("%s still sends heartbeats to %s", r.Owner, v.self) }
	case !r.Gated && !r.Outdated && !v.mutant.has(mutantWitnessIgnoresGated):
		return NoFastFailover, func() string {
			return fmt.Sprintf("%s has no record that all of the guest's output waits for checkpoints, so the failover must wait for the lease", v.self)
		}
	}
	return "", nil
}

// tookOver explains an automatic failover. It must follow becomeOwner.
func (c *LeaseCore) tookOver(g *guest, facts TakeoverFacts, how string) {
	former := facts.From
	c.explainTakeover(g, TookOver, facts, func() string {
		if g.hold.fast {
			return fmt.Sprintf("took over from %s: %s; a fast failover, which does not wait for the lease", former, how)
		}
		return fmt.Sprintf("took over from %s: %s", former, how)
	})
}
