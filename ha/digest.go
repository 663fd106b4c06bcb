package ha

import (
	"encoding/binary"
	"math"
)

// digest builds a canonical encoding of a state, so that states that behave the same encode the
// same. Times are relative to now and clamped where they no longer matter. Sequence numbers are
// relative to the newest.
type digest struct {
	buf []byte
	now Time
	cap Time
}

func (d *digest) num(n uint64) { d.buf = binary.AppendUvarint(d.buf, n) }

func (d *digest) text(s string) {
	d.num(uint64(len(s)))
	d.buf = append(d.buf, s...)
}

func (d *digest) flags(bits ...bool) {
	n := uint64(0)
	for i, b := range bits {
		if b {
			n |= 1 << i
		}
	}
	d.num(n)
}

// time encodes t relative to now, limited to the range from -d.cap to d.cap.
func (d *digest) time(t Time) {
	if t == Forever {
		d.buf = binary.AppendVarint(d.buf, math.MaxInt64)
		return
	}
	d.buf = binary.AppendVarint(d.buf, int64(min(max(t-d.now, -d.cap), d.cap)))
}

func (d *digest) record(r GuestRecord) {
	d.text(string(r.Guest))
	d.num(r.Epoch)
	d.num(r.Rev)
	d.text(string(r.Owner))
	d.text(string(r.Standby))
	d.text(string(r.Arbiter))
	d.text(string(r.Level))
	d.text(string(r.Bound))
	d.text(string(r.NextStandby))
	d.text(string(r.NextArbiter))
	d.num(r.Promised)
	d.num(uint64(r.Lease))
	d.flags(r.Run, r.Outdated, r.Gone, r.Taking, r.Handed, r.Alone, r.Gated, r.PromisedEarly)
}

func (d *digest) cluster(c ClusterConfig) {
	d.num(c.Gen)
	d.num(uint64(c.Lease))
	for _, s := range []string{string(c.By), string(c.Nodes[0]), string(c.Nodes[1]), string(c.Mode), string(c.Witness), string(c.Bias), c.FenceDelay.String()} {
		d.text(s)
	}
}

func (d *digest) voter(v *voter) {
	d.text(string(v.self))
	d.num(v.boot)
	d.time(v.start)
	d.flags(v.storeFailed, v.didPersist)
	d.num(uint64(len(v.guests)))
	for i := range v.guests {
		g := &v.guests[i]
		d.record(g.rec)
		d.flags(g.persisted)
		d.time(g.lastGranted)
		roles := g.nodeRoles
		if roles == nil {
			roles = &nodeRoles{}
		}
		d.ownerState(&roles.hold)
		d.candidacy(&roles.cand)
	}
	d.num(uint64(len(v.toErase)))
	for _, id := range v.toErase {
		d.text(string(id))
	}
	d.num(uint64(len(v.senders)))
	for _, s := range v.senders {
		d.text(string(s.id))
		d.num(s.boot)
		d.num(s.seq)
	}
}

func (d *digest) ownerState(h *ownerState) {
	for _, t := range []Time{h.peerDeadline, h.witnessDeadline, h.deadline, h.renewedAt, h.quietUntil, h.since} {
		d.time(t)
	}
	d.text(string(h.witnessID))
	d.text(string(h.armFor))
	for _, n := range []uint64{h.peerRev, h.witnessRev, h.fenceRev, h.peerOffRev, h.removalBoot, h.removalSeq, h.arm,
		h.settledRev, h.switchoverSeq, h.leaseRev, h.openRequest, h.replicaRequest, uint64(h.leaseLength)} {
		d.num(n)
	}
	d.flags(h.armSent, h.confirmed, h.takeOverSent, h.awaitDetach, h.awaitAttach, h.gateClosed, h.ungated, h.awaitOpen, h.fast)
}

func (d *digest) candidacy(k *candidacy) {
	d.flags(k.ready, k.force, k.acceptOutdated, k.awaitFence, k.askedFast, k.onDemand)
	for _, n := range []uint64{k.epoch, k.sequence, k.firstAskSeq, k.claimID, k.witnessBoot, k.promoteID} {
		d.num(n)
	}
	for _, t := range []Time{k.askedAt, k.claimSentAt, k.promoteDeadline} {
		d.time(t)
	}
}

// StateDigest encodes the state so that two LeaseCores with equal digests behave the same from now
// on. The model checker uses it to recognize states that it has visited. State that only serves log
// messages or rollback is left out.
func (c *LeaseCore) StateDigest(now Time) string {
	d := &digest{now: now, cap: max(c.timers.failureTimeout+Time(c.cluster.FenceDelay), Time(c.timing.StartupPeerWait)) + 1}
	d.voter(&c.voter)
	d.cluster(c.cluster)
	d.flags(c.clusterStored, c.storedCluster == c.cluster, c.sendNow, c.peerUp, c.peerSawBoot, c.fence.peerSeen, c.peerWithholds)
	for _, n := range []uint64{c.seq, c.lastClaimID, c.lastArm, c.fence.lastID, c.fence.id, uint64(len(c.retry))} {
		d.num(n)
	}
	for _, t := range []Time{
		c.heartbeatAt, c.witnessBeatAt, c.peerBeatAt, c.lastTick, c.configuredAt,
		c.fence.retryAt, c.fence.offAt, max(c.silentUntil, now), max(c.fastPausedUntil, now),
	} {
		d.time(t)
	}
	for _, s := range c.sent {
		if now-s.at <= c.timers.lease {
			d.num(c.seq - s.seq)
			d.time(s.at)
		}
	}
	for _, k := range c.contacts {
		d.text(string(k.id))
		d.num(k.boot)
		d.flags(k.fastFailover)
		d.time(k.lastSeen)
		d.time(k.reachableSince)
	}
	for _, a := range c.alarms {
		d.text(string(a.kind))
		d.text(string(a.guest))
	}
	return string(d.buf)
}

// StateDigest returns a canonical encoding of the witness's state: witnesses with equal digests
// behave the same.
func (w *Witness) StateDigest(now Time) string {
	d := &digest{now: now, cap: w.maxWindow(w.window) + 1}
	d.voter(&w.voter)
	for _, k := range w.claims {
		d.text(string(k.from))
		d.text(string(k.guest))
		d.num(k.boot)
		d.num(k.id)
		d.flags(k.refused)
	}
	return string(d.buf)
}
