//go:build long

package e2e

import (
	"errors"
	"fmt"
	"testing"
	"time"

	"vmctl/packaging/lab"
)

// setLeaseTime sets the lease duration, and waits until both nodes report a failover time between
// half of maxFailover and maxFailover seconds.
func (b *testbed) setLeaseTime(on *lab.Host, length string, maxFailover float64) {
	b.t.Helper()
	_, err := on.RunVmctl(b.t.Context(), "ha", "timing", length)
	b.must(err)
	for _, h := range []*lab.Host{b.A, b.B} {
		b.must(lab.Eventually(b.t.Context(), time.Minute, func() error {
			cluster, err := h.API().Cluster(b.t.Context())
			if err == nil && (cluster.TakeoverSeconds > maxFailover || cluster.TakeoverSeconds < maxFailover/2) {
				err = fmt.Errorf("%s takes over after %g s", h.Name, cluster.TakeoverSeconds)
			}
			return err
		}))
	}
}

// TestTiming checks that short leases speed up failover, and that long leases let the owner be
// isolated for a while without effect.
func TestTiming(t *testing.T) {
	b := newTestbed(t, "--protection", "resume")
	b.setLeaseTime(b.A, "0.5s", 1)
	b.waitSynced(b.A)
	cut := b.powerCut(b.A)
	if back := b.expectResumed(b.B, cut).FirstSeen.Sub(cut); back > 2500*time.Millisecond {
		t.Errorf("with a lease of half a second the downtime was %v", back)
	} else {
		t.Logf("the downtime was %v", back)
	}
	b.must(b.A.PowerOn(t.Context()))
	b.waitSynced(b.B)

	b.setLeaseTime(b.B, "30s", 35)
	epoch := b.waitSynced(b.B).Epoch
	before := len(b.recorder.GuestRunPeriods())
	b.must(errors.Join(b.Partition(t.Context(), b.A, b.B), b.Partition(t.Context(), b.B, b.Witness)))
	time.Sleep(8 * time.Second)
	b.must(b.HealFaults(t.Context()))
	v := b.waitSynced(b.B)
	if v.Epoch != epoch {
		t.Errorf("epoch %d became %d", epoch, v.Epoch)
	}
	if runPeriods := b.recorder.GuestRunPeriods(); len(runPeriods) != before {
		t.Errorf("the guest did not run continuously: %+v", runPeriods)
	}

	b.setLeaseTime(b.A, "1s", 1.5) // applies once the long leases have expired
	cut = b.powerCut(b.B)
	b.expectResumed(b.A, cut)
}
