//go:build long

package e2e

import (
	"bytes"
	"context"
	"errors"
	"testing"
	"time"

	"vmctl/node/e2e/lab"
	"vmctl/store/seedtest"
)

var halfwayRandom = seedtest.New()

// TestAgentKilledDuringFailover kills the new owner's agent within milliseconds of the standby
// being claimed for the new epoch: before the disks are rolled back, before the guest is resumed,
// or just after. In each case the next agent must complete the failover with the guest's memory.
func TestAgentKilledWhileTakingOver(t *testing.T) {
	b := sharedBench(t, resumed)
	owner, other := b.A, b.B
	for round := range 4 {
		b.synced(owner)
		b.standby(owner, other)
		b.heardOut(owner)
		bound, cancel := context.WithTimeout(t.Context(), 20*time.Second)
		claimed := make(chan error, 1)
		go func() { claimed <- other.Claimed(bound, b.vm.UUID) }()
		cut := time.Now()
		b.must(owner.PowerCut(t.Context()))
		b.must(<-claimed)
		cancel()
		wait := time.Duration(round) * time.Duration(halfwayRandom.Int64N(int64(8*time.Millisecond)))
		time.Sleep(wait)
		b.must(other.KillAgent())
		logged := len(b.logOf(other))
		b.must(other.StartAgent(t.Context()))
		// An agent that finds an unfinished failover renews no lease for one window, so a guest
		// that is already running is frozen near the end of that window.
		b.must(lab.Eventually(t.Context(), 20*time.Second, func() error {
			if !bytes.Contains(b.logOf(other)[logged:], []byte("runs with leases")) {
				return errors.New("the next agent has no lease")
			}
			return nil
		}))
		b.heardSince(time.Now())
		stint := b.resumed(other, cut)
		t.Logf("round %d: killed %v after the claim, back %.2f s after the cut; %s%s%s", round, wait, stint.First.Sub(cut).Seconds(),
			b.message(other, "guest-resumed"), b.message(other, "guest-adopted"), b.message(other, "process-ended"))
		b.must(owner.PowerOn(t.Context()))
		owner, other = other, owner
	}
	b.synced(owner)
}
