package ha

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
