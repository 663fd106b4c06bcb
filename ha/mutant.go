package ha

// mutant is a set of protocol rules to disable. Mutation tests set it to prove that the simulator
// detects the resulting violations. The switches have no build tag, so that the mutation tests run
// in the ordinary test build against the very code that ships; only export_test.go can set them.
type mutant uint64

const (
	mutantLeaseFromReceipt mutant = 1 << iota
	mutantNoPromise
	mutantNoRestartWait
	mutantAckAfterPromise
	mutantDetachAtOnce
	mutantForeverAtOnce
	mutantNoQuietWait
	mutantSendBeforePersist
	mutantOldRevision
	mutantRefusalNotFinal
	mutantOutdatedClaims
	mutantSwitchoverKeepsEpoch
	mutantArmAtOnce
	mutantKnownAnyRevision
	mutantPurgeEarly
	mutantLearnSameEpoch
	mutantAckOfOtherBoot
	mutantTrustFailedWrite
	mutantPromoteKeepsEpoch
	mutantNoColdStartWait
	mutantForceBreaksLeases
	mutantAskIsEnough
	mutantGrantNotRecorded
	mutantUnconfirmedFence
	mutantFencedColdStart
	mutantShortenAtOnce
	mutantAnyLength
	mutantUnseenOwner
	mutantOpenAtOnce
	mutantStandbyIgnoresGated
	mutantWitnessIgnoresGated
	mutantGatedOutlivesOwner
	mutantGateNeverLapses
	mutantSourceAssumedOutdated
	mutantStoppedIgnoresOutdated
	mutantCatchUpWithAnyRecord
)

func (m mutant) has(x mutant) bool { return m&x != 0 }
