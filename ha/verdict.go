package ha

// Verdict is the machine-readable name of a decision, or of the reason why none was taken.
type Verdict string

// Verdicts of a standby about its peer's guest, of an owner about its own guest, and of a granter
// about a renewal or claim.
const (
	// Verdicts of a standby.
	NoTiebreaker    Verdict = "no-third-vote"     // the cluster is in ModeNone
	Stopped         Verdict = "stopped"           // the user wants the guest stopped
	Unprotected     Verdict = "unprotected"       // the protection level is none
	OwnerUnleased   Verdict = "owner-unleased"    // the owner is not (yet) bound to the arbiter
	ReplicaOutdated Verdict = "replica-outdated"  // the replica lacks acknowledged writes
	ReplicaNotReady Verdict = "replica-not-ready" // incomplete, or from another epoch
	NotStandby      Verdict = "not-standby"
	JustStarted     Verdict = "just-started" // leases granted before the restart may be valid
	LeaseAlive      Verdict = "lease-alive"  // the owner's lease may still be valid
	NoWitness       Verdict = "no-witness"   // the witness is unreachable
	Asking          Verdict = "asking"
	OwnerNotSeen    Verdict = "owner-unheard" // not seen since this node started
	FenceDelayed    Verdict = "fence-delayed" // the owner gets to fence first
	Fencing         Verdict = "fencing"
	FenceFailed     Verdict = "fence-failed"
	WitnessRefuses  Verdict = "witness-refuses"
	Claiming        Verdict = "claiming"
	Withdrawn       Verdict = "withdrawn"

	// Verdicts of an owner.
	TookOver            Verdict = "took-over"
	Promoted            Verdict = "promoted" // by an operator
	SwitchedOver        Verdict = "handed-over"
	Yielded             Verdict = "yielded"
	Leased              Verdict = "leased"
	Unleased            Verdict = "unleased" // the guest runs without a lease
	WaitingForLease     Verdict = "waiting-for-lease"
	WaitingForOldLeases Verdict = "waiting-for-old-leases"

	// Verdicts of a granter.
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
