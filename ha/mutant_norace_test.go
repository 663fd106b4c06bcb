//go:build !race

package ha_test

import (
	"flag"
	"fmt"
	"runtime"
	"runtime/debug"
	"strings"
	"sync"
	"testing"
	"time"

	"vmctl/ha"
	"vmctl/ha/sim"
)

// mutation describes a protocol with one rule broken, the schedules that expose it, and the
// expected violation. The same schedules pass without the mutation.
type mutation struct {
	name         string
	rule         ha.Mutant
	node         ha.Mutant // applied to nodes only
	witness      ha.Mutant // applied to witnesses only
	window       string    // term to omit from the wait for a lease to expire; see OmitWindowTerm
	mode         ha.TiebreakerMode
	races        bool
	mix          []sim.FaultKind // fault kinds; nil means all
	falseConfirm bool            // operators falsely confirm that the peer is off
	varyLease    bool            // the lease length changes during the run
	fast         bool            // races around a fast failover
	keepsCopy    bool            // races around a switchover whose source stays in sync
	stopped      bool            // standbys ask for stopped guests
	want         string
	seed         uint64 // a seed known to expose the mutation, tried first; 0 if a low seed exposes it
}

// Expected violation texts, with alternatives separated by "|".
const (
	splitBrain = "runs on|after epoch|was node-" // the guest runs on two nodes, or under a stale epoch
	lostWrites = "was acknowledged|was outdated|invalidated checkpoint"
	noRecovery = "after the last fault"
	notDurable = "but stored|comes after an action"
	twoEffects = splitBrain + "|clients have seen|" + lostWrites // the old copy of a fast failover is heard, or its output is rolled back
)

var mutations = []mutation{
	{name: "lease counted from receipt", rule: ha.MutantLeaseFromReceipt, want: splitBrain},
	{name: "lease counted from receipt, mode bias", rule: ha.MutantLeaseFromReceipt, mode: ha.ModePreferredNode, want: splitBrain},
	{name: "window without the clock drift", window: "drift", want: splitBrain},
	{name: "window without the stop time", window: "stop", want: splitBrain},
	{name: "window without the tick interval", window: "tick", mode: ha.ModeWitness, want: splitBrain, seed: 627},
	{name: "window without the stop time, mode bias", window: "stop", mode: ha.ModePreferredNode, want: splitBrain},
	{name: "message sent before its state is stored", rule: ha.MutantSendBeforePersist, want: notDurable},
	{name: "no promise before the claim", rule: ha.MutantNoPromise, mode: ha.ModeWitness, races: true, want: splitBrain + "|" + lostWrites, seed: 509},
	{name: "renewals acknowledged after the promise", rule: ha.MutantAckAfterPromise, want: splitBrain + "|" + lostWrites},
	{name: "no restart wait at any voter", rule: ha.MutantNoRestartWait, races: true, want: splitBrain},
	{name: "no restart wait at the witness", witness: ha.MutantNoRestartWait, races: true, want: splitBrain},
	{name: "no restart wait at the nodes", node: ha.MutantNoRestartWait, want: splitBrain, seed: 3359},
	{name: "acknowledgements not recorded by the granter", rule: ha.MutantGrantNotRecorded, races: true, want: splitBrain},
	{name: "acknowledgement of another incarnation", rule: ha.MutantAckOfOtherBoot, mode: ha.ModeWitness, races: true, want: splitBrain, seed: 213},
	{name: "revisions not compared", rule: ha.MutantOldRevision, mode: ha.ModeWitness, mix: delayFaults, want: lostWrites, seed: 3685},
	{name: "replica not durably outdated", rule: ha.MutantDetachAtOnce, want: lostWrites},
	{name: "replica not durably outdated, mode fence", rule: ha.MutantDetachAtOnce, mode: ha.ModeFence, want: lostWrites},
	{name: "any revision counts as known", rule: ha.MutantKnownAnyRevision, want: lostWrites},
	{name: "outdated ignored by claims", rule: ha.MutantOutdatedClaims, want: lostWrites},
	{name: "a reply to Ask counts as a grant", rule: ha.MutantAskIsEnough, races: true, want: splitBrain + "|" + lostWrites, seed: 474},
	{
		name: "a refusal is not final, and no quiet wait",
		rule: ha.MutantRefusalNotFinal | ha.MutantNoQuietWait, mode: ha.ModeWitness, want: splitBrain + "|" + lostWrites, seed: 1266,
	},
	{name: "a record of the same epoch is learned (< for <=)", rule: ha.MutantLearnSameEpoch, want: noRecovery + "|" + splitBrain + "|" + lostWrites},
	{name: "guest recorded as bound before the guard is armed", rule: ha.MutantArmAtOnce, want: splitBrain},
	{name: "witness removed in one step", rule: ha.MutantForeverAtOnce, want: splitBrain},
	{
		name: "tombstone dropped before all voters know",
		rule: ha.MutantPurgeEarly, mode: ha.ModeWitness, mix: removalFaults, want: "it was removed|" + splitBrain,
	},
	{name: "switchover without a new epoch", rule: ha.MutantSwitchoverKeepsEpoch, want: noRecovery + "|" + splitBrain},
	{name: "promotion without a new epoch", rule: ha.MutantPromoteKeepsEpoch, want: splitBrain},
	{name: "a forced promotion ignores live leases", rule: ha.MutantForceBreaksLeases, mode: ha.ModeWitness, falseConfirm: true, want: splitBrain, seed: 1538},
	{name: "no wait after a cold start", rule: ha.MutantNoColdStartWait, races: true, want: splitBrain},
	{name: "owner runs alone after a cold start, mode fence", rule: ha.MutantFencedColdStart, mode: ha.ModeFence, races: true, want: splitBrain},
	{name: "a fence operation counts without confirmation", rule: ha.MutantUnconfirmedFence, mode: ha.ModeFence, want: splitBrain + "|" + lostWrites},
	{name: "lease length reduced before longer leases expire", rule: ha.MutantShortenAtOnce, varyLease: true, want: splitBrain},
	{name: "acknowledgement from before a lease length change counts", rule: ha.MutantAnyLength, varyLease: true, want: splitBrain, seed: 1502},
	{
		name: "failover from an owner that was never seen, mode fence",
		rule: ha.MutantUnseenOwner, mode: ha.ModeFence, want: splitBrain + "|" + lostWrites, seed: 1051,
	},
	{name: "a failed store write is trusted", rule: ha.MutantTrustFailedWrite, want: noRecovery + "|" + notDurable},
	{name: "fast: the gate opens before a granter knows", rule: ha.MutantOpenAtOnce, fast: true, want: twoEffects, seed: 21},
	{name: "fast: the standby ignores its record", rule: ha.MutantStandbyIgnoresGated, fast: true, mode: ha.ModeWitness, want: twoEffects, seed: 12},
	{
		name: "fast: the standby ignores its record, mode bias",
		rule: ha.MutantStandbyIgnoresGated, fast: true, mode: ha.ModePreferredNode, want: twoEffects, seed: 21,
	},
	{name: "fast: the witness ignores its record", rule: ha.MutantWitnessIgnoresGated, fast: true, mode: ha.ModeWitness, want: twoEffects},
	{name: "fast: Gated outlives the owner's agent", rule: ha.MutantGatedOutlivesOwner, fast: true, want: twoEffects, seed: 102},
	{name: "fast: Gated returns after a resync", rule: ha.MutantGateNeverLapses, fast: true, want: twoEffects, seed: 162},
	{name: "fast: renewals acknowledged after the promise", rule: ha.MutantAckAfterPromise, fast: true, mode: ha.ModeWitness, want: twoEffects, seed: 330},
	{name: "fast: any revision counts as known", rule: ha.MutantKnownAnyRevision, fast: true, want: twoEffects},
	{name: "switchover: the source is taken for outdated", rule: ha.MutantSourceAssumedOutdated, keepsCopy: true, mode: ha.ModeFence, want: lostWrites},
	{name: "stopped: outdated ignored by claims", rule: ha.MutantStoppedIgnoresOutdated, stopped: true, want: lostWrites},
	{name: "stopped: the witness ignores outdated", witness: ha.MutantStoppedIgnoresOutdated, stopped: true, mode: ha.ModeWitness, want: lostWrites},
	{name: "the witness catches up with an older record", witness: ha.MutantCatchUpWithAnyRecord, mode: ha.ModeWitness, want: lostWrites + "|" + splitBrain},
}

var onlyMutant = flag.String("ha.mutant", "", "test only the mutants whose name contains this string")

// maxSchedules is the number of schedules within which a mutant must be caught.
const maxSchedules = 4000

// TestMutants breaks one protocol rule at a time and requires the simulator to detect it. A
// simulator that cannot fail proves nothing.
func TestMutants(t *testing.T) {
	defer debug.SetGCPercent(debug.SetGCPercent(1600))
	begin := time.Now()
	results := make([]string, len(mutations))
	limit := make(chan struct{}, runtime.GOMAXPROCS(0))
	var wait sync.WaitGroup
	for i := range mutations {
		if !strings.Contains(mutations[i].name, *onlyMutant) {
			continue
		}
		wait.Go(func() {
			limit <- struct{}{}
			defer func() { <-limit }()
			results[i] = mutations[i].detect(t)
		})
	}
	wait.Wait()
	caught := 0
	for _, text := range results {
		if text != "" {
			caught++
			t.Log(text)
		}
	}
	t.Logf("mutants caught %d/%d in %v", caught, len(mutations), time.Since(begin).Round(time.Millisecond))
}

// detect runs schedules until one exposes the mutant, and returns a description of that schedule.
// It tries the known seed first, then every seed from 1 in case the rules have changed.
func (m *mutation) detect(t *testing.T) string {
	for n := range uint64(maxSchedules + 1) {
		seed := n
		if n == 0 {
			seed = m.seed
		}
		if seed == 0 {
			continue
		}
		_, err := sim.Run(m.options(seed, true))
		if err == nil {
			continue
		}
		text := strings.SplitN(err.Error(), "\n", 2)[0]
		if !m.isExpected(text) {
			t.Errorf("%s: %s: unexpected violation for this mutant, want %q", m.name, text, m.want)
			return ""
		}
		if _, err := sim.Run(m.options(seed, false)); err != nil {
			t.Errorf("%s: the schedule also fails without the mutation: %v", m.name, err)
			return ""
		}
		return fmt.Sprintf("%-55s schedule %4d: %s", m.name, seed, text)
	}
	t.Errorf("%s: not detected in %d schedules", m.name, maxSchedules)
	return ""
}

func (m *mutation) options(seed uint64, mutated bool) sim.Options {
	opt := sim.Options{Seed: seed, Mode: m.mode, OnlyFailoverRaces: m.races, FalselyConfirmPeerOff: m.falseConfirm, FaultKinds: m.mix, VaryLease: m.varyLease}
	opt.FastFailover, opt.OnlyFailoverRaces = m.fast, m.races || m.fast
	opt.SourceKeepsCopy, opt.StoppedGuests = m.keepsCopy, m.stopped
	if mutated {
		opt.OnNewLeaseCore = func(c *ha.LeaseCore) { c.OmitWindowTerm(m.window); c.Mutate(m.rule | m.node) }
		opt.OnNewWitness = func(w *ha.Witness) { w.OmitWindowTerm(m.window); w.Mutate(m.rule | m.witness) }
	}
	return opt
}

func (m *mutation) isExpected(text string) bool {
	for _, part := range strings.Split(m.want, "|") {
		if strings.Contains(text, part) {
			return true
		}
	}
	return false
}
