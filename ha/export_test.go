package ha

// Mutant is a set of disabled protocol rules.
type Mutant = mutant

// The mutants of mutant.go, exported for external tests.
const (
	MutantLeaseFromReceipt      = mutantLeaseFromReceipt
	MutantNoPromise             = mutantNoPromise
	MutantNoRestartWait         = mutantNoRestartWait
	MutantAckAfterPromise       = mutantAckAfterPromise
	MutantDetachAtOnce          = mutantDetachAtOnce
	MutantForeverAtOnce         = mutantForeverAtOnce
	MutantNoQuietWait           = mutantNoQuietWait
	MutantSendBeforePersist     = mutantSendBeforePersist
	MutantOldRevision           = mutantOldRevision
	MutantRefusalNotFinal       = mutantRefusalNotFinal
	MutantOutdatedClaims        = mutantOutdatedClaims
	MutantSwitchoverKeepsEpoch  = mutantSwitchoverKeepsEpoch
	MutantArmAtOnce             = mutantArmAtOnce
	MutantKnownAnyRevision      = mutantKnownAnyRevision
	MutantPurgeEarly            = mutantPurgeEarly
	MutantLearnSameEpoch        = mutantLearnSameEpoch
	MutantAckOfOtherBoot        = mutantAckOfOtherBoot
	MutantTrustFailedWrite      = mutantTrustFailedWrite
	MutantPromoteKeepsEpoch     = mutantPromoteKeepsEpoch
	MutantNoColdStartWait       = mutantNoColdStartWait
	MutantForceBreaksLeases     = mutantForceBreaksLeases
	MutantAskIsEnough           = mutantAskIsEnough
	MutantGrantNotRecorded      = mutantGrantNotRecorded
	MutantUnconfirmedFence      = mutantUnconfirmedFence
	MutantFencedColdStart       = mutantFencedColdStart
	MutantShortenAtOnce         = mutantShortenAtOnce
	MutantAnyLength             = mutantAnyLength
	MutantUnseenOwner           = mutantUnseenOwner
	MutantOpenAtOnce            = mutantOpenAtOnce
	MutantStandbyIgnoresGated   = mutantStandbyIgnoresGated
	MutantWitnessIgnoresGated   = mutantWitnessIgnoresGated
	MutantGatedOutlivesOwner    = mutantGatedOutlivesOwner
	MutantGateNeverLapses       = mutantGateNeverLapses
	MutantSourceAssumedOutdated = mutantSourceAssumedOutdated

	MutantStoppedIgnoresOutdated = mutantStoppedIgnoresOutdated
	MutantCatchUpWithAnyRecord   = mutantCatchUpWithAnyRecord
)

// Mutate disables rules in a new core.
func (c *LeaseCore) Mutate(m Mutant) { c.mutate(m) }

// Mutate disables rules in a new witness.
func (w *Witness) Mutate(m Mutant) { w.mutate(m) }

// OmitWindowTerm shortens the core's wait for a lease to expire, by leaving out one term: "drift",
// "stop" or "tick".
func (c *LeaseCore) OmitWindowTerm(term string) { c.omitWindowTerm(term) }

// OmitWindowTerm shortens the witness's wait for a lease to expire, by leaving out one term:
// "drift", "stop" or "tick".
func (w *Witness) OmitWindowTerm(term string) { w.omitWindowTerm(term) }

func (v *voter) omitWindowTerm(term string) {
	t := v.timing
	switch term {
	case "drift":
		t.DriftPPM = 0
	case "stop":
		t.MaxGuestStopTime = 0
	case "tick":
		t.Tick = 0
	}
	v.window = Time(t.LeaseExpiryWait())
}

func (v *voter) mutate(m Mutant) {
	v.mutant = m
	if m.has(mutantNoRestartWait) {
		for i := range v.guests {
			v.guests[i].lastGranted = v.start - 2*v.window
		}
	}
}
