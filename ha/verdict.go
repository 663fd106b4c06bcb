package ha

// Verdict is the machine-readable name of a failover or lease decision, or of the reason why none
// was taken.
type Verdict string

// The verdicts, in three groups: a standby's about a failover, an owner's about its own guest, and
// any voter's about a request for a lease or for ownership.
const (
	// Verdicts of a standby.
	NoTiebreaker    Verdict = "no-third-vote"     // the cluster is in ModeNone
	Stopped         Verdict = "stopped"           // the user wants the guest stopped
	Unprotected     Verdict = "unprotected"       // the protection level is none
	OwnerUnleased   Verdict = "owner-unleased"    // the owner does not depend on the configured tiebreaker yet
	ReplicaOutdated Verdict = "replica-outdated"  // the replica lacks acknowledged writes
	ReplicaNotReady Verdict = "replica-not-ready" // the replica is incomplete, or from another epoch
	NotStandby      Verdict = "not-standby"
	JustStarted     Verdict = "just-started" // leases granted before the restart may be valid
	LeaseAlive      Verdict = "lease-alive"  // the owner's lease may still be valid
	NoWitness       Verdict = "no-witness"   // the witness is unreachable
	Asking          Verdict = "asking"
	OwnerNotSeen    Verdict = "owner-unheard" // the owner has not been seen since this node started
	FenceDelayed    Verdict = "fence-delayed" // this node waits so that the owner can fence first
	Fencing         Verdict = "fencing"
	FenceFailed     Verdict = "fence-failed"
	WitnessRefuses  Verdict = "witness-refuses"
	Claiming        Verdict = "claiming"
	Withdrawn       Verdict = "withdrawn"

	// Verdicts of an owner.
	TookOver            Verdict = "took-over"
	Promoted            Verdict = "promoted" // an operator promoted the guest
	SwitchedOver        Verdict = "handed-over"
	Yielded             Verdict = "yielded"
	Leased              Verdict = "leased"
	Unleased            Verdict = "unleased" // the guest runs without a lease
	WaitingForLease     Verdict = "waiting-for-lease"
	WaitingForOldLeases Verdict = "waiting-for-old-leases"

	// Verdicts of a voter that is asked for a lease or for ownership.
	Granted       Verdict = "granted"
	UnknownGuest  Verdict = "unknown-guest"
	Removed       Verdict = "removed"
	StaleEpoch    Verdict = "stale-epoch"
	StaleRevision Verdict = "stale-revision"
	WrongOwner    Verdict = "wrong-owner"
	EpochPromised Verdict = "promised"
	WrongEpoch    Verdict = "wrong-epoch"
	StaleClaim    Verdict = "old-claim"
)
