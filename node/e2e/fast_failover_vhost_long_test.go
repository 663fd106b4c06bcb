//go:build long

package e2e

import (
	"errors"
	"testing"
	"time"

	"vmctl/packaging/lab"
)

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
