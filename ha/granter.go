package ha

import (
	"fmt"
	"sort"
)

// grantRenewal grants or refuses one lease renewal. Nodes and the witness apply the same rule.
func (v *voter) grantRenewal(from NodeID, r GuestRecord) LeaseRenewalResult {
	r = r.shared()
	grant := LeaseRenewalResult{Guest: r.Guest, Epoch: r.Epoch, Rev: r.Rev}
	g := v.find(r.Guest)
	switch {
	case r.Owner != from:
		grant.Verdict = WrongOwner
		return grant
	case g == nil && r.Gone:
		grant.OK, grant.Verdict = true, Removed
		return grant
	case g == nil:
		g = v.add(r.Guest)
		g.rec = r
	default:
		if verdict := v.renewalRefusal(g, from, r); verdict != "" {
			grant.Verdict, grant.Record = verdict, g.rec.shared()
			return grant
		}
		if r.newerThan(g.rec) || v.mutant.has(mutantOldRevision) {
			g.adopt(r)
		}
		// A record stored by an older release of this agent lacks the lease length.
		g.rec.Lease = v.longerLease(g.rec.Lease, r.Lease)
		// An owner that has restarted repeats its last revision without Gated.
		g.rec.Gated = g.rec.Gated && (r.Gated || v.mutant.has(mutantGatedOutlivesOwner))
	}
	grant.OK, grant.Verdict, grant.Gated = true, Granted, g.rec.Gated
	if !g.rec.Gone && !v.mutant.has(mutantGrantNotRecorded) {
		g.lastGranted = v.now
	}
	return grant
}

func (v *voter) renewalRefusal(g *guest, from NodeID, r GuestRecord) LeaseVerdict {
	switch {
	case r.Epoch < g.rec.Epoch:
		return StaleEpoch
	case r.Epoch == g.rec.Epoch && from != g.rec.Owner:
		return WrongOwner
	case (g.rec.Promised > r.Epoch || (g.nodeRoles != nil && g.cand.awaitFence)) && !v.mutant.has(mutantAckAfterPromise):
		return VerdictFailoverInProgress
	case r.Epoch == g.rec.Epoch && r.Rev < g.rec.Rev && !v.mutant.has(mutantOldRevision):
		return StaleRevision
	}
	return ""
}

// adopt replaces the local copy of the guest's record with the owner's version r. Unless the epoch
// changes, it keeps the node-local fields, which messages do not carry.
func (g *guest) adopt(r GuestRecord) {
	local := g.rec
	g.rec = r.shared()
	if r.Epoch == local.Epoch {
		g.rec.Promised, g.rec.PromisedEarly, g.rec.Bound = local.Promised, local.PromisedEarly, local.Bound
		g.rec.Taking, g.rec.Handed, g.rec.Alone = local.Taking, local.Handed, local.Alone
	}
}

// acknowledge processes the records in a heartbeat and returns the Ack.
func (v *voter) acknowledge(hb Heartbeat) Ack {
	ack := Ack{From: v.self, FromBoot: v.boot, Boot: hb.Boot, Seq: hb.Seq, Lengths: true, FastFailover: true}
	for _, r := range hb.Handovers {
		v.storeSwitchover(hb.From, r)
	}
	for _, r := range hb.Renewals {
		ack.Grants = append(ack.Grants, v.grantRenewal(hb.From, r))
	}
	for i := range v.guests {
		rec := v.guests[i].rec
		if rec.Owner == hb.From && !rec.Gone && !containsGuest(hb.Renewals, rec.Guest) {
			ack.Records = append(ack.Records, rec.shared())
		}
	}
	if !v.keepTombstones {
		v.dropTombstones(hb)
	}
	return ack
}

// storeSwitchover records that a guest's owner has transferred the guest to the other node. It
// ignores a transfer to the local node, which acceptSwitchover handles.
func (v *voter) storeSwitchover(from NodeID, r GuestRecord) {
	g := v.find(r.Guest)
	if g == nil || r.Owner == v.self || g.rec.Owner != from || g.rec.Epoch+1 != r.Epoch {
		return
	}
	g.adopt(r)
}

// dropTombstones deletes the records of removed guests once their owner's heartbeat omits them. The
// owner omits a removed guest only after the peer and the witness have acknowledged the removal.
func (v *voter) dropTombstones(hb Heartbeat) {
	for i := len(v.guests) - 1; i >= 0; i-- {
		rec := v.guests[i].rec
		if rec.Gone && rec.Owner == hb.From && !containsGuest(hb.Renewals, rec.Guest) {
			v.remove(rec.Guest)
		}
	}
}

// containsGuest reports whether a heartbeat renews a guest. Senders sort renewals by guest, which
// makes the usual case fast, but the result does not depend on the order.
func containsGuest(renewals []GuestRecord, id GuestID) bool {
	if i := sort.Search(len(renewals), func(i int) bool { return renewals[i].Guest >= id }); i < len(renewals) && renewals[i].Guest == id {
		return true
	}
	for i := range renewals {
		if renewals[i].Guest == id {
			return true
		}
	}
	return false
}

// claimRefusal returns why the witness refuses to transfer the guest to the requesting node at the
// given epoch, or "" if it agrees. The same rules apply to the dry run (FailoverPreVote) and to the real
// request (OwnershipClaim).
func (v *voter) claimRefusal(g *guest, from NodeID, epoch uint64, force, fast, stopped bool) (LeaseVerdict, string) {
	r := g.rec
	switch {
	case r.Gone:
		return Removed, "the guest was removed"
	case r.Owner == from:
		return WrongOwner, fmt.Sprintf("%s already owns epoch %d", from, r.Epoch)
	case r.Epoch+1 != epoch:
		return WrongEpoch, fmt.Sprintf("epoch %d does not follow epoch %d of %s", epoch, r.Epoch, r.Owner)
	}
	// Check the lease first, so that the refusal names a live owner rather than a lesser obstacle.
	blocker := v.leaseBlocker
	if fast && !force {
		blocker = v.fastClaimBlocker
	}
	if verdict, reason := blocker(g); verdict != "" && !(force && v.mutant.has(mutantForceBreaksLeases)) {
		return verdict, reason()
	}
	if !force {
		switch {
		case r.Standby != from:
			return NotStandby, fmt.Sprintf("the node that holds the replica is %q", r.Standby)
		case r.Arbiter != v.self:
			return VerdictOwnerLacksTiebreaker, fmt.Sprintf("%s does not run it with leases from this witness", r.Owner)
		case !r.Run && !stopped:
			return Stopped, "the user wants the guest stopped"
		case r.Level == LevelNone:
			return Unprotected, "the protection level is none"
		case v.isOutdated(&r):
			return ReplicaOutdated, "the replica lacks acknowledged writes"
		}
	}
	return "", ""
}

// leaseBlocker returns a reason to refuse a failover while a lease that this node or witness
// granted to the guest's owner may still be valid. It returns "" once all such leases have expired.
func (v *voter) leaseBlocker(g *guest) (LeaseVerdict, func() string) {
	switch {
	case v.now-g.lastGranted > v.windowOf(&g.rec):
		return "", nil
	case g.lastGranted == v.start:
		return VerdictVoterJustRestarted, func() string {
			return fmt.Sprintf("%s started %s ago; leases that it granted before may last %s longer",
				v.self, formatAge(v.now, v.start), formatAge(v.windowOf(&g.rec), 0))
		}
	}
	return LeaseAlive, func() string {
		return fmt.Sprintf("%s's lease was renewed by %s %s ago", g.rec.Owner, v.self, formatAge(v.now, g.lastGranted))
	}
}

// isOutdated reports whether the record rules a claim out, because the standby lacks writes.
func (v *voter) isOutdated(r *GuestRecord) bool {
	return r.Outdated && !v.mutant.has(mutantOutdatedClaims) && (r.Run || !v.mutant.has(mutantStoppedIgnoresOutdated))
}
