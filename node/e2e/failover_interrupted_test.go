//go:build long

package e2e

import (
	"bytes"
	"context"
	"errors"
	"testing"
	"time"

	"vmctl/packaging/lab"
	"vmctl/store/seedtest"
)

var interruptedFailoverRandom = seedtest.NewRand()

// TestAgentKilledDuringFailover kills the new owner's agent within milliseconds after that agent
// has assigned its standby QEMU to the new epoch. The kill lands before the disks are rolled back,
// before the guest is resumed, or just after. In each case the restarted agent must complete the
// failover with the guest's memory.
func TestAgentKilledDuringFailover(t *testing.T) {
	b := sharedTestbed(t, resumeLab)
	owner, other := b.A, b.B
	for round := range 4 {
		b.waitSynced(owner)
		b.waitForStandby(owner, other)
		b.flushNotifications(owner)
		claimCtx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
		claimed := make(chan error, 1)
		go func() { claimed <- other.WaitForStandbyActivation(claimCtx, b.vm.UUID) }()
		cut := time.Now()
		b.must(owner.PowerCut(t.Context()))
		b.must(<-claimed)
		cancel()
		wait := time.Duration(round) * time.Duration(interruptedFailoverRandom.Int64N(int64(8*time.Millisecond)))
		time.Sleep(wait)
		b.must(other.KillAgent())
		logged := len(b.logOf(other))
		b.must(other.StartAgent(t.Context()))
		// A restarted agent that finds an unfinished failover renews no lease for one failover
		// window (the lease duration plus a safety margin). A guest that is already running is
		// frozen near the end of that time, so wait until the agent holds a lease.
		b.must(lab.Eventually(t.Context(), 20*time.Second, func() error {
			if !bytes.Contains(b.logOf(other)[logged:], []byte("runs with leases")) {
				return errors.New("the next agent has no lease")
			}
			return nil
		}))
		b.waitForRecordAfter(time.Now())
		runPeriod := b.expectResumed(other, cut)
		t.Logf("round %d: killed %v after the claim, resumed %.2f s after the cut; %s%s%s", round, wait, runPeriod.FirstSeen.Sub(cut).Seconds(),
			b.lastEventMessage(other, "guest-resumed"), b.lastEventMessage(other, "guest-adopted"), b.lastEventMessage(other, "process-ended"))
		b.must(owner.PowerOn(t.Context()))
		owner, other = other, owner
	}
	b.waitSynced(owner)
}
