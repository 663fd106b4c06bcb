package ha

// mutant is a set of protocol rules to disable. Mutation tests set it to prove that the simulator
// detects the resulting violations. Production code never sets it.
type mutant uint64

const (
	mutantLeaseFromReceipt mutant = 1 << iota
	mutantNoPromise
	mutantNoRestartWait
	mutantAckAfterPromise
	mutantDetachAtOnce
	mutantForeverAtOnce
	mutantNoQuiet
	mutantSayBeforeStored
	mutantOldRevision
	mutantRefusalNotFinal
	mutantOutdatedClaims
	mutantHandoverKeepsEpoch
	mutantArmAtOnce
	mutantKnownAnyRevision
	mutantBuryEarly
	mutantLearnSameEpoch
	mutantAckOfOtherBoot
	mutantNoDistrust
	mutantSeizeKeepsEpoch
	mutantNoColdStartWait
	mutantForceBreaksLeases
	mutantAskIsEnough
	mutantGrantNotNoted
	mutantUnconfirmedShot
	mutantFencedColdStart
	mutantShortenAtOnce
	mutantAnyLength
	mutantUnheardOwner
)

func (m mutant) has(x mutant) bool { return m&x != 0 }
