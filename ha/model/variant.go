package model

import "vmctl/ha"

// UnsafeProtocolVariant is a version of the protocol with one safety rule broken. The model breaks
// the rule; the production state machines are unchanged.
type UnsafeProtocolVariant string

// Variants that are known to be unsafe.
const (
	LeaseFromReceipt          UnsafeProtocolVariant = "lease-from-receipt"      // leases count from receipt, not from the send time
	TimerStopsOnSuspend       UnsafeProtocolVariant = "relative-timer"          // the guard's timer stops while the host is suspended
	LeaseEnforcedWithoutGuard UnsafeProtocolVariant = "agent-enforces-deadline" // no guard, so a paused agent enforces no deadline
	ForgetfulWitness          UnsafeProtocolVariant = "witness-loses-records"   // the witness loses its records when it restarts
	PingTargetAsTiebreaker    UnsafeProtocolVariant = "gateway-as-tiebreaker"   // the tiebreaker is a stateless ping target
	NoArbiter                 UnsafeProtocolVariant = "no-tiebreaker"           // an unreachable peer is assumed to be dead
	UnconfirmedFence          UnsafeProtocolVariant = "fence-unconfirmed"       // an accepted fence request counts as a confirmed power-off
	StaleHeartbeatAccepted    UnsafeProtocolVariant = "fence-old-heartbeat"     // a restarted node accepts a heartbeat that was sent to it before the restart
	GateOpensUnanswered       UnsafeProtocolVariant = "gate-opens-unanswered"   // the owner opens the gate without waiting for permission
	WitnessAssumesGate        UnsafeProtocolVariant = "witness-assumes-gate"    // the witness takes every guest for gated
	WitnessTrustsStandby      UnsafeProtocolVariant = "witness-trusts-standby"  // the witness takes the standby's record for newer than its own
)

// extendFromReceipt implements the unsafe variant LeaseFromReceipt: a lease starts when its
// acknowledgement arrives, rather than when the heartbeat was sent.
func (w *world) extendFromReceipt(i int, ev ha.Event) {
	in, ok := ev.(ha.Received)
	if !ok || w.variant != LeaseFromReceipt {
		return
	}
	if ack, ok := in.Message.(ha.Ack); ok && ack.Boot == w.host[i].boot {
		for _, grant := range ack.Grants {
			m := &w.host[i].machine[guestIndex(grant.Guest)]
			if grant.OK && m.alive && m.epoch == grant.Epoch {
				m.deadline = max(m.deadline, w.host[i].now+ha.Time(timing().Lease))
			}
		}
	}
}

// trustStandby implements WitnessTrustsStandby: it raises the revision of the record in a pre-vote.
func (w *world) trustStandby(ev ha.Event) ha.Event {
	in, _ := ev.(ha.Received)
	m, isPreVote := in.Message.(ha.FailoverPreVote)
	if w.variant != WitnessTrustsStandby || !isPreVote {
		return ev
	}

	m.Record.Rev += 100
	return ha.Received{Message: m}
}

// gateway replaces the witness in the unsafe variant PingTargetAsTiebreaker. Like a router used as a ping
// target, it has no state and grants every request that reaches it.
func gateway(ev ha.Event) []ha.Action {
	in, ok := ev.(ha.Received)
	if !ok {
		return nil
	}
	me := ids[witnessIndex]
	switch m := in.Message.(type) {
	case ha.Heartbeat:
		ack := ha.Ack{From: me, FromBoot: 1, Boot: m.Boot, Seq: m.Seq}
		for _, r := range m.Renewals {
			ack.Grants = append(ack.Grants, ha.LeaseRenewalResult{Guest: r.Guest, Epoch: r.Epoch, Rev: r.Rev, OK: true})
		}
		return []ha.Action{ha.Send{To: m.From, Message: ack}}
	case ha.FailoverPreVote:
		return []ha.Action{ha.Send{To: m.From, Message: ha.FailoverPreVoteReply{
			From: me, FromBoot: 1, Boot: m.Boot, Seq: m.Seq, Guest: m.Guest, Epoch: m.Epoch, Would: true,
		}}}
	case ha.OwnershipClaim:
		return []ha.Action{ha.Send{To: m.From, Message: ha.OwnershipClaimReply{
			From: me, FromBoot: 1, Boot: m.Boot, Seq: m.Seq, ID: m.ID, Guest: m.Guest, Epoch: m.Epoch, OK: true,
		}}}
	}
	return nil
}

// replayOldHeartbeat implements StaleHeartbeatAccepted. It gives a restarted node the last heartbeat that the
// node received before the restart, altered to look current.
func (w *world) replayOldHeartbeat(i int) {
	if beat := w.lastHeartbeat[i]; w.variant == StaleHeartbeatAccepted && beat.Boot != 0 {
		beat.To = w.host[i].boot
		w.feed(i, ha.Received{Message: beat})
	}
}

// promoteOnSilence implements NoArbiter: it promotes the guests of an unreachable peer.
func (w *world) promoteOnSilence() {
	for i := range nodes {
		for g := range w.guestCount {
			if r := w.host[i].store[g]; w.agentRuns(i) && r.ok && r.rec.Owner == ids[1-i] {
				w.feed(i, ha.Promote{Guest: guests[g], ConfirmPeerOff: true})
			}
		}
	}
}
