//go:build long

package e2e

import (
	"errors"
	"fmt"
	"syscall"
	"testing"
	"time"

	"vmctl/packaging/lab"
)

// TestFastFailoverWithTwoPathsAndBias has a direct cable with IPv6 beside the LAN, and no witness to speak for the
// owner. While the owner's agent is stopped, only the probes on the remaining path prevent a failover.
func TestFastFailoverWithTwoPathsAndBias(t *testing.T) {
	ctx := t.Context()
	b := disposableTestbed(t, &labKind{
		flags:   fastFlags,
		prepare: func(l *lab.Lab) error { return l.AddDirectIPv6Cable(ctx) },
		configure: func(b *testbed) {
			b.cli(b.A, "witness remove")
			b.cli(b.A, "ha mode bias --bias "+b.B.Name)
			useFastLease(b)
		},
	})
	meter := b.startSilenceMeter()
	for _, cutOnePath := range []func() error{
		func() error { return b.Partition(ctx, b.A, b.B) },
		func() error { return b.UnplugDirectCable(ctx) },
	} {
		b.waitForBothPaths()
		b.waitForFastFailover()
		b.must(b.A.SignalAgent(syscall.SIGSTOP))
		b.must(cutOnePath())
		time.Sleep(600 * time.Millisecond) // several times the silence that starts a fast failover
		b.must(b.A.SignalAgent(syscall.SIGCONT))
		meter.take()
		b.waitForFastFailover()
		b.expectNoSilence()
		b.must(b.HealFaults(ctx))
	}

	b.waitForFastFailover()
	meter.take()
	cut := time.Now()
	b.must(lab.PowerCutAtOnce(ctx, b.A))
	t.Logf("the connection was silent for %v", meter.take())
	b.expectFastFailover(cut)
	b.must(b.A.PowerOn(ctx))
	b.swap()
	b.waitSynced(b.A)
	b.waitForFastFailoverReason("does not fail over automatically")
}

// waitForBothPaths waits until B's heartbeats are answered on the direct cable and on the LAN.
func (b *testbed) waitForBothPaths() {
	b.t.Helper()
	b.must(lab.Eventually(b.t.Context(), time.Minute, func() error {
		cluster, err := b.B.API().Cluster(b.t.Context())
		for _, n := range cluster.Members {
			if len(n.Paths) == 2 && n.Paths[0].Up && n.Paths[1].Up {
				return nil
			}
		}
		return fmt.Errorf("want two paths that are up: %+v (%v)", cluster.Members, err)
	}))
}

// vhostFlags make the kernel divert the guest's frames to the gate, in place of QEMU's filter.
var vhostFlags = []string{"--cpus", "2", "--queues", "2", "--vhost"}

// expectUnheard waits until the guest on h has sent more frames, and checks that isHeard stays false.
func (b *testbed) expectUnheard(h *lab.Host, frames uint64, isHeard func() bool) {
	b.t.Helper()
	before, err := h.GuestFramesSent(b.t.Context())
	b.must(err)
	b.must(lab.Eventually(b.t.Context(), fastLease/2, func() error {
		now, err := h.GuestFramesSent(b.t.Context())
		if err == nil && now < before+frames {
			err = errors.New("the guest sends nothing, so its silence proves nothing")
		}
		return err
	}))
	if isHeard() {
		b.t.Errorf("the guest on %s was heard: %+v", h.Name, b.recorder.GuestRunPeriods())
	}
}

func TestFastFailoverFromLiveOwnerWithVhost(t *testing.T) {
	b := fastTestbed(t, append(vhostFlags, rareDiskWrites...)...)
	b.must(checkSideTaps(b.A, 1))
	meter := b.startSilenceMeter()
	meter.take()
	b.isolateOwner() // its check counts frames on the guest's tap, which here is before the gate
	periods := len(b.recorder.GuestRunPeriods())
	isHeard := func() bool { return len(b.recorder.GuestRunPeriods()) != periods }
	t.Logf("the connection was silent for %v", meter.take())
	b.expectUnheard(b.A, lab.WorkloadStepsPerSecond, isHeard)
	b.must(b.A.KillAgent())
	b.must(b.A.StartAgent(t.Context()))
	b.expectUnheard(b.A, lab.WorkloadStepsPerSecond, isHeard)
	b.healAndExpectOldCopyKilled()
	meter.take()
}

func TestDegradedHoldWithVhost(t *testing.T) {
	b := ftTestbed(t, append(append(vhostFlags, rareDiskWrites...), "--degraded", "hold")...)
	b.must(checkSideTaps(b.A, 1))
	meter := b.startSilenceMeter()
	meter.take()
	b.powerCut(b.A)
	_, err := b.B.WaitForGuestState(t.Context(), time.Minute, lab.GuestInState("running"))
	b.must(err)
	b.expectUnheard(b.B, lab.WorkloadStepsPerSecond, func() bool { return len(b.recorder.GuestRunPeriods()) != 1 })
	b.must(b.A.PowerOn(t.Context()))
	b.swap()
	b.waitSynced(b.A)
	meter.take()
}
