package ha

import (
	"slices"
)

// Message is one of Heartbeat, Ack, FailoverPreVote, FailoverPreVoteReply, OwnershipClaim and OwnershipClaimReply. Messages are plain data,
// so any codec can encode them.
type Message interface{ Sender() NodeID }

// Heartbeat publishes a node's records and requests leases for them. A node sends it to the peer
// and the witness periodically, and immediately after an urgent change.
type Heartbeat struct {
	From      NodeID
	Boot      uint64 // the sender's incarnation, which increases with every start of its agent
	Seq       uint64 // message number; increases until the sender restarts
	To        uint64 // the start count (Boot) of the peer's agent, or 0 if the sender has not seen the peer yet
	Cluster   ClusterConfig
	Renewals  []GuestRecord // every guest the sender owns, running or not
	Handovers []GuestRecord // switchovers that the new owner has not acknowledged yet
	// Ceded passes ceded seats on to their next standby. A message with Ceded belongs to package seat, and has no other content.
	Ceded []GuestRecord `msgpack:",omitempty"`
	// Withholds is set during a drill: the sender omits some renewals on purpose, so that those guests fail over.
	Withholds bool `msgpack:",omitempty"`
}

// Ack answers a Heartbeat.
type Ack struct {
	From     NodeID
	FromBoot uint64 // the sender's incarnation, which increases with every start of its process
	Boot     uint64 // copied from the heartbeat
	Seq      uint64 // copied from the heartbeat
	Beat     uint64 // set when a node acknowledges a guest's removal: its last message number, so that its older heartbeats cannot revive the guest
	Grants   []LeaseRenewalResult
	Records  []GuestRecord // guests that the heartbeat's sender owns, according to the replier, but did not list
	// FastFailover reports that the sender would take part in a fast failover.
	FastFailover bool `msgpack:",omitempty"`
	// Only 0.5.0 reads these two. Lengths is always set, and KeepsSourceInSync by every node.
	Lengths           bool `msgpack:",omitempty"`
	KeepsSourceInSync bool `msgpack:",omitempty"`
}

// LeaseRenewalResult is the answer to one lease renewal.
type LeaseRenewalResult struct {
	Guest   GuestID
	Epoch   uint64 // copied from the renewal
	Rev     uint64 // copied from the renewal; if OK, the granter has stored this revision of the guest's record
	OK      bool
	Record  GuestRecord // on refusal: the granter's stored record
	Verdict LeaseVerdict
	Gated   bool `msgpack:",omitempty"` // the granter's copy of this revision has GuestRecord.Gated
}

// FailoverPreVote asks the witness whether it would grant an OwnershipClaim, the standby's request to take a guest over.
// Like a Raft pre-vote, a FailoverPreVote changes no vote.
type FailoverPreVote struct {
	From  NodeID
	Boot  uint64
	Seq   uint64
	Guest GuestID
	Epoch uint64 // the epoch to be claimed
	Force bool   // manual promotion: the witness only requires that the owner's lease has expired, even if the replica is outdated
	Fast  bool   `msgpack:",omitempty"` // fast failover: the witness requires GuestRecord.Gated in place of an expired lease
	// Record is the sender's copy of the owner's record, which the witness may have missed. See catch_up.go.
	Record GuestRecord `msgpack:"First"`
	// Stopped is set if the sender knows that the guest is stopped, and wants it nevertheless.
	Stopped bool `msgpack:",omitempty"`
}

// FailoverPreVoteReply answers a FailoverPreVote. Would reports whether the witness would grant the claim.
type FailoverPreVoteReply struct {
	From     NodeID
	FromBoot uint64
	Boot     uint64 // copied from the FailoverPreVote
	Seq      uint64 // copied from the FailoverPreVote
	Guest    GuestID
	Epoch    uint64 // copied from the FailoverPreVote
	Would    bool
	Fast     bool        `msgpack:",omitempty"` // copied from the FailoverPreVote, by a witness that knows fast failover
	Record   GuestRecord // the witness's stored record
	Verdict  LeaseVerdict
	Reason   string
}

// OwnershipClaim asks the witness to make the sender the guest's owner. A claim may be resent with a higher
// Seq and otherwise identical fields.
type OwnershipClaim struct {
	From    NodeID
	Boot    uint64
	Seq     uint64 // a granted lease counts from this message's send time
	ID      uint64 // increases until the sender restarts; a refused ID is never granted later
	To      uint64 // the witness's start count (Boot); a witness that has restarted since refuses the claim
	Guest   GuestID
	Prior   uint64
	Epoch   uint64 // the epoch to be claimed: Prior + 1
	Force   bool
	Fast    bool `msgpack:",omitempty"` // see FailoverPreVote
	Stopped bool `msgpack:",omitempty"` // see FailoverPreVote
}

// OwnershipClaimReply answers an OwnershipClaim.
type OwnershipClaimReply struct {
	From     NodeID
	FromBoot uint64
	Boot     uint64 // copied from the OwnershipClaim
	Seq      uint64 // copied from the OwnershipClaim
	ID       uint64 // copied from the OwnershipClaim
	Guest    GuestID
	Epoch    uint64 // copied from the OwnershipClaim
	OK       bool
	Record   GuestRecord // the witness's stored record
	Verdict  LeaseVerdict
	Reason   string
}

// Sender returns the voter that sent the message. The caller must have checked it against the
// connection's authenticated identity.
func (m Heartbeat) Sender() NodeID { return m.From }

// Sender implements Message. See Heartbeat.Sender.
func (m Ack) Sender() NodeID { return m.From }

// Sender implements Message. See Heartbeat.Sender.
func (m FailoverPreVote) Sender() NodeID { return m.From }

// Sender implements Message. See Heartbeat.Sender.
func (m FailoverPreVoteReply) Sender() NodeID { return m.From }

// Sender implements Message. See Heartbeat.Sender.
func (m OwnershipClaim) Sender() NodeID { return m.From }

// Sender implements Message. See Heartbeat.Sender.
func (m OwnershipClaimReply) Sender() NodeID { return m.From }

// LeaseVerdict is the machine-readable name of a failover or lease decision, or of the reason why
// none was taken.
type LeaseVerdict string

// The verdicts, in three groups: a standby's about a failover, an owner's about its own guest, and
// any voter's about a request for a lease or for ownership.
const (
	// Verdicts of a standby.
	NoTiebreaker                LeaseVerdict = "no-third-vote"     // the cluster has no tiebreaker for this guest, so failover is manual
	Stopped                     LeaseVerdict = "stopped"           // the user wants the guest stopped
	Unprotected                 LeaseVerdict = "unprotected"       // the protection level is none
	VerdictOwnerLacksTiebreaker LeaseVerdict = "owner-unleased"    // the owner does not depend on the configured tiebreaker yet
	ReplicaOutdated             LeaseVerdict = "replica-outdated"  // the replica lacks acknowledged writes
	ReplicaNotReady             LeaseVerdict = "replica-not-ready" // the replica is incomplete, or from another epoch
	NotStandby                  LeaseVerdict = "not-standby"
	VerdictVoterJustRestarted   LeaseVerdict = "just-started"     // this node has just restarted, and a lease that it granted earlier may still be valid
	LeaseAlive                  LeaseVerdict = "lease-alive"      // the owner's lease may still be valid
	NoWitness                   LeaseVerdict = "no-witness"       // the witness is unreachable
	NoFastFailover              LeaseVerdict = "no-fast-failover" // the owner does not answer, but the failover must wait for its lease
	VerdictAskingWitness        LeaseVerdict = "asking"
	OwnerNotSeen                LeaseVerdict = "owner-unheard" // the owner has not been seen since this node started
	FenceDelayed                LeaseVerdict = "fence-delayed" // this node waits so that the owner can fence first
	Fencing                     LeaseVerdict = "fencing"
	FenceFailed                 LeaseVerdict = "fence-failed"
	WitnessRefuses              LeaseVerdict = "witness-refuses"
	WitnessDisagrees            LeaseVerdict = "witness-disagrees" // the witness's record rules a failover out, and only the owner could change it
	VerdictClaimingOwnership    LeaseVerdict = "claiming"
	VerdictClaimRefused         LeaseVerdict = "withdrawn"

	// Verdicts of an owner.
	TookOver             LeaseVerdict = "took-over"
	Promoted             LeaseVerdict = "promoted" // an operator promoted the guest
	SwitchedOver         LeaseVerdict = "handed-over"
	VerdictOwnershipLost LeaseVerdict = "yielded"
	Leased               LeaseVerdict = "leased"
	Unleased             LeaseVerdict = "unleased" // the guest runs without a lease
	WaitingForLease      LeaseVerdict = "waiting-for-lease"
	WaitingForOldLeases  LeaseVerdict = "waiting-for-old-leases"

	// Verdicts of a voter that is asked for a lease or for ownership.
	Granted                   LeaseVerdict = "granted"
	UnknownGuest              LeaseVerdict = "unknown-guest"
	Removed                   LeaseVerdict = "removed"
	StaleEpoch                LeaseVerdict = "stale-epoch"
	StaleRevision             LeaseVerdict = "stale-revision"
	WrongOwner                LeaseVerdict = "wrong-owner"
	VerdictFailoverInProgress LeaseVerdict = "promised"
	WrongEpoch                LeaseVerdict = "wrong-epoch"
	StaleClaim                LeaseVerdict = "old-claim"
)

// WithoutRenewals returns the heartbeat of a drill for the selected guests. It keeps tombstones, because a voter drops those
// that a heartbeat omits.
func (m Heartbeat) WithoutRenewals(isWithheld func(GuestRecord) bool) Heartbeat {
	kept := slices.DeleteFunc(slices.Clone(m.Renewals), func(r GuestRecord) bool { return !r.Gone && isWithheld(r) })
	m.Renewals, m.Withholds = kept, m.Withholds || len(kept) < len(m.Renewals)
	return m
}
