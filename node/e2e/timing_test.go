//go:build long

package e2e

import (
	"errors"
	"fmt"
	"testing"
	"time"

	"vmctl/node/e2e/lab"
)

// setLeaseTime sets the lease duration, and waits until both nodes report a failover time between
// half of maxFailover and maxFailover seconds.
func (b *bench) lease(on *lab.Host, length string, takeover float64) {
	b.t.Helper()
	_, err := on.CLI(b.t.Context(), "ha", "timing", length)
	b.must(err)
	for _, h := range []*lab.Host{b.A, b.B} {
		b.must(lab.Eventually(b.t.Context(), time.Minute, func() error {
			cluster, err := h.API().Cluster(b.t.Context())
			if err == nil && (cluster.TakeoverSeconds > takeover || cluster.TakeoverSeconds < takeover/2) {
				err = fmt.Errorf("%s takes over after %g s", h.Name, cluster.TakeoverSeconds)
			}
			return err
		}))
	}
}

// TestTiming checks that short leases speed up failover, and that long leases let the owner be
// isolated for a while without effect.
func TestTiming(t *testing.T) {
	b := newBench(t, "--protection", "resume")
	b.lease(b.A, "0.5s", 1)
	b.synced(b.A)
	cut := b.powerCut(b.A)
	if back := b.resumed(b.B, cut).First.Sub(cut); back > 2500*time.Millisecond {
		t.Errorf("with leases of half a second the guest was away for %v", back)
	} else {
		t.Logf("the guest was away for %v", back)
	}
	b.must(b.A.PowerOn(t.Context()))
	b.synced(b.B)

	b.lease(b.B, "30s", 35)
	epoch := b.synced(b.B).Epoch
	before := len(b.recorder.Stints())
	b.must(errors.Join(b.Cut(t.Context(), b.A, b.B), b.Cut(t.Context(), b.B, b.W)))
	time.Sleep(8 * time.Second)
	b.must(b.Heal(t.Context()))
	v := b.synced(b.B)
	if v.Epoch != epoch {
		t.Errorf("epoch %d became %d", epoch, v.Epoch)
	}
	if stints := b.recorder.Stints(); len(stints) != before {
		t.Errorf("the guest was seen to change: %+v", stints)
	}

	b.lease(b.A, "1s", 1.5) // applies once the long leases have expired
	cut = b.powerCut(b.B)
	b.resumed(b.A, cut)
}
